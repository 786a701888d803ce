//! Joins a page's ES modules into one, so that the page needs neither a bundler nor a request for each module.
//!
//! The modules are concatenated without their imports and exports, and so share one scope. `src/web/eslint.config.cjs` refuses
//! the imports, exports and names for which that would change the meaning.
//! Each page's test checks its list of modules.

/// A module's path and its source.
pub(crate) type Module = (&'static str, &'static str);

/// Embeds modules by their paths, which are relative to `src/web/`.
macro_rules! modules {
    ($($path:literal,)*) => { &[$(($path, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/src/web/", $path)))),*] };
}
pub(crate) use modules;

/// The modules of both the watch page and the admin page. Each follows those that it imports.
pub(crate) const SHARED_MODULES: &[Module] = modules![
    "shared/text.js",
    "shared/event.js",
    "shared/answers.js",
    "shared/location.js",
    "shared/user.js",
    "shared/token.js",
    "shared/elements.js",
    "shared/link.js",
    "shared/words.js",
];

/// Concatenates modules. Leaves out the lines that hold only a comment, which keeps a page small.
pub(crate) fn join(modules: &[Module]) -> String {
    let mut is_in_block = false;
    let is_code = |line: &&str| {
        let line = line.trim();
        let was_in_block = is_in_block;
        is_in_block = if was_in_block { !line.ends_with("*/") } else { line == "/**" };
        !was_in_block && !is_in_block && !is_comment(line)
    };

    lines_in_one_scope(modules).filter(is_code).collect()
}

/// Concatenates modules. Keeps the comments, which give a saved copy its types.
pub(super) fn join_with_comments(modules: &[Module]) -> String {
    lines_in_one_scope(modules).collect()
}

fn lines_in_one_scope(modules: &[Module]) -> impl Iterator<Item = &'static str> {
    let mut is_in_import = false;
    let is_own = move |line: &&str| {
        let is_import = is_in_import || line.starts_with("import ");
        is_in_import = is_import && !line.trim_end().ends_with(';');
        !is_import && !line.starts_with("/** @import ")
    };

    let lines = modules.iter().flat_map(|(_, source)| source.split_inclusive('\n'));
    let own = lines.filter(is_own);
    own.map(|line| line.strip_prefix("export ").unwrap_or(line))
}

/// Returns whether a line of JavaScript holds only a comment.
fn is_comment(line: &str) -> bool {
    let after_block = line.strip_prefix("/** ").and_then(|rest| rest.split_once("*/"));
    line.starts_with("// ") || after_block.is_some_and(|(_, code)| code.is_empty())
}

/// Returns the first import that does not name an earlier module, with the path of the module that has it.
#[cfg(test)]
pub(crate) fn unmet_import(modules: &[Module]) -> Option<(&'static str, &'static str)> {
    let resolve = |importer: &str, line: &str| {
        let mut parts: Vec<_> = importer.split('/').collect();
        parts.pop();
        for part in line.split('"').nth(1)?.split('/') {
            match part {
                "." => {}
                ".." if parts.last().is_some_and(|last| *last != "..") => _ = parts.pop(),
                _ => parts.push(part),
            }
        }
        Some(parts.join("/"))
    };

    modules.iter().enumerate().find_map(|(index, &(path, source))| {
        let is_earlier = |target: String| modules[..index].iter().any(|(earlier, _)| *earlier == target);
        let names_module =
            |line: &&str| (line.starts_with("import ") || line.starts_with("} from ")) && line.ends_with(';');
        let unmet = source.lines().filter(names_module).find(|line| !resolve(path, line).is_some_and(is_earlier));
        unmet.map(|line| (path, line))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_on_several_lines_is_removed_and_checked() {
        let user = ("user.js", "import {\n  one,\n} from \"./used.js\";\none();\n");

        assert_eq!(join(&[user]), "one();\n");
        assert_eq!(unmet_import(&[user]), Some(("user.js", r#"} from "./used.js";"#)));
    }

    #[test]
    fn an_import_of_a_later_or_unlisted_module_is_unmet() {
        let used = ("a/used.js", "export const one = 1;\n");
        let user = ("b/user.js", r#"import { one } from "../a/used.js";"#);

        assert_eq!(unmet_import(&[used, user]), None);
        assert_eq!(unmet_import(&[user, used]), Some(user));
        assert_eq!(unmet_import(&[("b/used.js", used.1), user]), Some(user));
    }
}
