//! Checks that a type has private fields if its module, or a child of that, gives it `&mut self` methods.

use std::collections::BTreeMap;

use crate::source_scanner::{Source, assert_no_violations, relay_sources};

/// The exceptions to the rule, each with its number of public fields.
const OPEN_FIELDS_YET: &[(&str, usize)] = &[("FramingHeaders", 2), ("SlicedScan", 1)];

/// Returns the types that a file defines at its top level.
fn defined_types(code: &str) -> Vec<String> {
    let outer = code.lines().filter(|line| !line.starts_with(' '));
    let defined = outer.filter_map(|line| {
        let mut words = line.split([' ', '(', ')']).skip_while(|word| {
            word.starts_with("pub") || word.starts_with("crate") || ["", "in", "super"].contains(word)
        });
        let kind = words.next()?;
        let name = words.next()?;
        ["struct", "enum", "trait", "type"]
            .contains(&kind)
            .then(|| name.split(['<', ':', ';', '{']).next().unwrap_or(name))
    });
    defined.map(str::to_owned).collect()
}

#[test]
fn type_definitions_are_found_with_any_visibility() {
    let code = "struct A;\npub(in crate::relay) enum B<T> {\n    type C = u8;\npub(super) struct D(u32);\npub trait E: F {\ntype G = u8;\nuse H;";
    assert_eq!(defined_types(code), ["A", "B", "D", "E", "G"]);
}

/// A summary of one `impl` block.
#[derive(Debug, PartialEq, Eq)]
struct ImplBlock {
    of: String,
    /// Whether it implements a trait.
    of_trait: bool,
    methods: usize,
    /// Whether a method of it takes `&mut self`.
    changes: bool,
}

#[test]
fn types_with_mutating_methods_have_only_private_fields() {
    let sources = relay_sources();
    let mut changing = Vec::new();
    for source in &sources {
        let impls = parse_impl_blocks(&source.production_code()).into_iter().filter(|i| i.changes && !i.of_trait);
        changing.extend(impls.map(|i| (i.of, source.module_path())));
    }
    let mut open = Vec::new();
    for source in &sources {
        // Types in unrelated modules may have the same name.
        let home = source.module_path();
        let changes = |name: &String| changing.iter().any(|(of, module)| of == name && module.starts_with(&home));
        open.extend(public_field_counts(&source.production_code()).into_iter().filter(|(name, _)| changes(name)));
    }
    assert_no_violations(over_limit_counts_and_stale_exceptions(open, 0, OPEN_FIELDS_YET, "fields that others see"));
}

/// Lists the counts that exceed their limit, and the exceptions that no longer match their count.
fn over_limit_counts_and_stale_exceptions(
    all: impl IntoIterator<Item = (String, usize)>,
    most: usize,
    known: &[(&str, usize)],
    unit: &str,
) -> impl Iterator<Item = String> {
    let mut known: BTreeMap<&str, usize> = known.iter().copied().collect();
    let mut found = Vec::new();
    for (name, count) in all {
        match known.remove(name.as_str()) {
            Some(row) if row == count => {}
            Some(row) => found.push(format!("{name}: {count} {unit}; its row says {row}")),
            None if count > most => found.push(format!("{name}: {count} {unit}, at most {most}")),
            None => {}
        }
    }
    found.extend(known.into_keys().map(|name| format!("{name}: has a row, and is nowhere")));
    found.into_iter()
}

/// Parses the `impl` blocks at the top level of a file.
fn parse_impl_blocks(code: &str) -> Vec<ImplBlock> {
    let mut impls: Vec<ImplBlock> = Vec::new();
    let mut inside = false;
    let lines: Vec<&str> = code.lines().collect();
    for (at, line) in lines.iter().copied().enumerate() {
        if line.starts_with("impl ") || line.starts_with("impl<") || line.starts_with("unsafe impl") {
            let header = lines[at..].join(" ");
            let (of, of_trait) = parse_impl_header(header.split('{').next().unwrap_or_default());
            impls.push(ImplBlock { of, of_trait, methods: 0, changes: false });
            inside = !line.ends_with('}');
        } else if line == "}" {
            inside = false;
        }
        if !inside {
            continue;
        }
        impls.last_mut().unwrap().changes |= line.contains("&mut self");
        let of_tests = at > 0 && lines[at - 1] == "    #[cfg(test)]";
        if line.starts_with("    ") && !line[4..].starts_with(' ') && is_function_start(line) && !of_tests {
            impls.last_mut().unwrap().methods += 1;
        }
    }
    impls
}

/// Returns the name of the type in an `impl` header, and whether the block implements a trait.
pub(crate) fn parse_impl_header(header: &str) -> (String, bool) {
    let mut rest = header.trim_start_matches("unsafe ").trim_start_matches("impl").trim_start();
    if rest.starts_with('<') {
        let mut depth = 0;
        let end = rest.char_indices().position(|(at, c)| {
            depth += match c {
                '<' => 1,
                '>' if !rest[..at].ends_with('-') => -1,
                _ => 0,
            };
            depth == 0
        });
        rest = &rest[end.map_or(0, |end| end + 1)..];
    }
    let rest = rest.split(" where ").next().unwrap_or_default();
    let (of_trait, of) = rest.split_once(" for ").map_or((false, rest), |(_, of)| (true, of));
    let path = of.trim().trim_start_matches('&').trim_start_matches("mut ").trim_start_matches("dyn ");
    let path = path.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':').next().unwrap_or_default();
    (path.rsplit("::").next().unwrap_or(path).to_owned(), of_trait)
}

/// Returns a file's structs, each with its number of non-private fields.
fn public_field_counts(code: &str) -> Vec<(String, usize)> {
    let mut structs: Vec<(String, usize)> = Vec::new();
    let mut inside = false;
    for line in code.lines() {
        if line.contains("struct ") && line.ends_with('{') {
            structs.extend(defined_types(line).into_iter().map(|name| (name, 0)));
            inside = true;
        } else if line == "}" {
            inside = false;
        } else if inside && (line.starts_with("    pub ") || line.starts_with("    pub(")) && line.contains(':') {
            structs.last_mut().unwrap().1 += 1;
        }
    }
    structs
}

/// Whether a function begins on the line.
fn is_function_start(line: &str) -> bool {
    let before = line.split("fn ").next().unwrap_or_default();
    before.len() < line.len()
        && before.split([' ', '(', ')']).all(|word| {
            word.starts_with("pub")
                || word.starts_with("crate")
                || ["", "const", "unsafe", "async", "super", "in"].contains(&word)
        })
}

#[test]
fn methods_are_counted_in_every_form_of_impl_block() {
    let code = "impl A {\n    pub(in crate::x) const fn f() {}\n    fn g(&self) {\n        fn inner() {}\n    }\n}\n\
                impl<T: Fn() -> U> Drop\n    for crate::b::B<T>\nwhere\n    T: C,\n{\n    fn drop(&mut self) {}\n}\n\
                impl D for &mut E {}\nfn free() {}\nunsafe impl Send for F {}\n";
    let seen = |of: &str, of_trait, methods| ImplBlock { of: of.to_owned(), of_trait, methods, changes: of == "B" };
    assert_eq!(
        parse_impl_blocks(code),
        [seen("A", false, 2), seen("B", true, 1), seen("E", true, 0), seen("F", true, 0)]
    );
}

#[test]
fn code_after_an_out_of_line_test_module_counts_as_production_code() {
    let source = |text: &str| Source { path: "a.rs".to_owned(), text: text.to_owned() };
    let code = "#[cfg(test)]\nmod simulation;\nimpl A {\n    fn f() {}\n}\n";
    let inline = format!("{code}#[cfg(test)]\nmod tests {{\n    impl B {{}}\n}}");
    assert_eq!(source(&inline).production_code(), code);
}

#[test]
fn public_fields_are_counted_per_struct() {
    let code = "pub struct A<T> {\n    a: T,\n    pub(super) b: u8,\n    pub c: u8,\n}\nstruct B {\n    a: u8,\n}\nstruct C(pub u8);\n";
    assert_eq!(public_field_counts(code), [("A".to_owned(), 2), ("B".to_owned(), 0)]);
}

#[test]
fn an_allowed_exception_is_reported_if_its_count_differs_or_its_type_is_gone() {
    let all = || [("a".to_owned(), 9), ("b".to_owned(), 8), ("c".to_owned(), 3)];
    let larger = |known| over_limit_counts_and_stale_exceptions(all(), 5, known, "x").collect::<Vec<_>>();
    assert_eq!(larger(&[("a", 9), ("b", 8)]), Vec::<String>::new());
    assert_eq!(larger(&[("a", 10), ("b", 8)]), ["a: 9 x; its row says 10"]);
    assert_eq!(larger(&[("a", 9)]), ["b: 8 x, at most 5"]);
    assert_eq!(larger(&[("a", 9), ("b", 8), ("d", 7)]), ["d: has a row, and is nowhere"]);
}
