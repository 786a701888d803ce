//! Joins a page's ES modules into one, so that the page needs neither a bundler nor a request for each module.
//!
//! The modules are concatenated without their imports, and so share one scope. `src/web/eslint.config.cjs` refuses
//! the imports, exports and names for which that would change the meaning.
//! Each page's test checks its list of modules.

use std::collections::BTreeSet;

/// A module's path and its source.
pub(crate) type Module = (&'static str, &'static str);

/// Embeds modules by their paths, which are relative to `src/web/`.
macro_rules! modules {
    ($($path:literal,)*) => { &[$(($path, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/src/web/", $path)))),*] };
}
pub(crate) use modules;

/// Concatenates modules without their imports. Leaves out the lines that hold only a comment, which keeps a page small.
pub(crate) fn join(modules: &[Module]) -> String {
    let mut is_in_block = false;
    let is_code = |line: &&str| {
        let line = line.trim();
        let was_in_block = is_in_block;
        is_in_block = if was_in_block { !line.ends_with("*/") } else { line == "/**" };
        !was_in_block && !is_in_block && !is_comment(line)
    };

    let lines = modules.iter().flat_map(|(_, source)| source.split_inclusive('\n'));
    lines.filter(is_code).filter(|line| !is_import(line)).collect()
}

/// Merges the modules' imports of the client into one statement, for a script that is served beside `/client.js`.
pub(super) fn client_import(modules: &[Module]) -> String {
    let lines = modules.iter().flat_map(|(_, source)| source.lines());
    let lists = lines.filter_map(|line| line.strip_prefix("import { ")?.strip_suffix(" } from \"../client.js\";"));
    let names: BTreeSet<_> = lists.flat_map(|list| list.split(", ")).collect();
    format!("import {{ {} }} from \"./client.js\";\n", Vec::from_iter(names).join(", "))
}

fn is_import(line: &str) -> bool {
    line.starts_with("import ")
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
        let unmet = source.lines().find(|line| is_import(line) && !resolve(path, line).is_some_and(is_earlier));
        unmet.map(|line| (path, line))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_of_the_client_is_imported_once() {
        let first = ("a.js", "import { two, one } from \"../client.js\";\nimport { other } from \"./c.js\";\n");
        let second = ("b.js", "import { one } from \"../client.js\";\n");

        assert_eq!(client_import(&[first, second]), "import { one, two } from \"./client.js\";\n");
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
