//! Checks that a type has private fields if its module, or a child of that, gives it `&mut self` methods.

use std::collections::BTreeMap;

use crate::sources::{Source, report, sources};

/// Fields that others see of a type whose methods change it: none, or it could keep no invariant.
const OPEN_FIELDS_YET: &[(&str, usize)] = &[("FieldFacts", 2), ("SlicedScan", 1)];

/// The types that a file defines at its outer level.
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
fn a_definition_is_seen_however_public_it_is() {
    let code = "struct A;\npub(in crate::relay) enum B<T> {\n    type C = u8;\npub(super) struct D(u32);\npub trait E: F {\ntype G = u8;\nuse H;";
    assert_eq!(defined_types(code), ["A", "B", "D", "E", "G"]);
}

/// A type's `impl`, as its file has it.
#[derive(Debug, PartialEq, Eq)]
struct Impl {
    of: String,
    /// Whether a trait asks for what is in it.
    of_trait: bool,
    methods: usize,
    /// Whether a method of it takes `&mut self`.
    changes: bool,
}

#[test]
fn what_its_own_methods_change_nobody_else_does() {
    let sources = sources();
    let mut changing = Vec::new();
    for source in &sources {
        let impls = impls(&source.production()).into_iter().filter(|i| i.changes && !i.of_trait);
        changing.extend(impls.map(|i| (i.of, source.module())));
    }
    let mut open = Vec::new();
    for source in &sources {
        // Types in unrelated modules may have the same name.
        let home = source.module();
        let changes = |name: &String| changing.iter().any(|(of, module)| of == name && module.starts_with(&home));
        open.extend(open_fields(&source.production()).into_iter().filter(|(name, _)| changes(name)));
    }
    report(larger(open, 0, OPEN_FIELDS_YET, "fields that others see"));
}

/// Which of these are larger than they may be, and which rows of those known to be are no longer true.
fn larger(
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

/// The `impl` blocks at the outer level of a file.
fn impls(code: &str) -> Vec<Impl> {
    let mut impls: Vec<Impl> = Vec::new();
    let mut inside = false;
    let lines: Vec<&str> = code.lines().collect();
    for (at, line) in lines.iter().copied().enumerate() {
        if line.starts_with("impl ") || line.starts_with("impl<") || line.starts_with("unsafe impl") {
            let header = lines[at..].join(" ");
            let (of, of_trait) = implemented(header.split('{').next().unwrap_or_default());
            impls.push(Impl { of, of_trait, methods: 0, changes: false });
            inside = !line.ends_with('}');
        } else if line == "}" {
            inside = false;
        }
        if !inside {
            continue;
        }
        impls.last_mut().unwrap().changes |= line.contains("&mut self");
        let of_tests = at > 0 && lines[at - 1] == "    #[cfg(test)]";
        if line.starts_with("    ") && !line[4..].starts_with(' ') && is_function(line) && !of_tests {
            impls.last_mut().unwrap().methods += 1;
        }
    }
    impls
}

/// `unsafe impl<T: Into<U>> a::Trait<T> for &mut b::Type<T> where …` → `Type`, and that a trait asks for it.
fn implemented(header: &str) -> (String, bool) {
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

/// The structs of a file, and how many of their fields can be named from outside.
fn open_fields(code: &str) -> Vec<(String, usize)> {
    let mut structs: Vec<(String, usize)> = Vec::new();
    let mut inside = false;
    for line in code.lines() {
        if line.contains("struct ") && line.ends_with('{') {
            structs.extend(defined_types(line).into_iter().map(|name| (name, 0)));
            inside = true;
        } else if line == "}" {
            inside = false;
        } else if inside && line.starts_with("    pub") && line.contains(':') {
            structs.last_mut().unwrap().1 += 1;
        }
    }
    structs
}

/// Whether a function begins on the line.
fn is_function(line: &str) -> bool {
    let before = line.split("fn ").next().unwrap_or_default();
    before.len() < line.len()
        && before.split([' ', '(', ')']).all(|word| {
            word.starts_with("pub")
                || word.starts_with("crate")
                || ["", "const", "unsafe", "async", "super", "in"].contains(&word)
        })
}

#[test]
fn a_method_is_seen_in_whatever_impl_it_stands() {
    let code = "impl A {\n    pub(in crate::x) const fn f() {}\n    fn g(&self) {\n        fn inner() {}\n    }\n}\n\
                impl<T: Fn() -> U> Drop\n    for crate::b::B<T>\nwhere\n    T: C,\n{\n    fn drop(&mut self) {}\n}\n\
                impl D for &mut E {}\nfn free() {}\nunsafe impl Send for F {}\n";
    let seen = |of: &str, of_trait, methods| Impl { of: of.to_owned(), of_trait, methods, changes: of == "B" };
    assert_eq!(impls(code), [seen("A", false, 2), seen("B", true, 1), seen("E", true, 0), seen("F", true, 0)]);
}

#[test]
fn a_file_goes_on_behind_tests_that_stand_elsewhere() {
    let source = |text: &str| Source { path: "a.rs".to_owned(), text: text.to_owned() };
    let code = "#[cfg(test)]\nmod simulation;\nimpl A {\n    fn f() {}\n}\n";
    let inline = format!("{code}#[cfg(test)]\nmod tests {{\n    impl B {{}}\n}}");
    assert_eq!(source(&inline).production(), code);
}

#[test]
fn a_field_in_the_open_is_seen() {
    let code = "pub struct A<T> {\n    a: T,\n    pub(super) b: u8,\n    pub c: u8,\n}\nstruct B {\n    a: u8,\n}\nstruct C(pub u8);\n";
    assert_eq!(open_fields(code), [("A".to_owned(), 2), ("B".to_owned(), 0)]);
}

#[test]
fn a_row_of_the_known_holds_only_while_it_is_exact() {
    let all = || [("a".to_owned(), 9), ("b".to_owned(), 8), ("c".to_owned(), 3)];
    let larger = |known| larger(all(), 5, known, "x").collect::<Vec<_>>();
    assert_eq!(larger(&[("a", 9), ("b", 8)]), Vec::<String>::new());
    assert_eq!(larger(&[("a", 10), ("b", 8)]), ["a: 9 x; its row says 10"]);
    assert_eq!(larger(&[("a", 9)]), ["b: 8 x, at most 5"]);
    assert_eq!(larger(&[("a", 9), ("b", 8), ("d", 7)]), ["d: has a row, and is nowhere"]);
}
