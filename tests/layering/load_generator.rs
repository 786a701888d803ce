//! The layers of the load generator in `perf/load`.

use crate::source_scanner::{Source, assert_no_violations, load_generator_sources};

/// The modules of each layer, from the bottom up. A module may import only from lower layers.
const LAYERS: &[&[&str]] = &[
    &[
        "crowd_state",
        "decode",
        "failure",
        "listeners",
        "process_stats",
        "progress",
        "transport",
        "unit_format",
        "url",
        "values",
    ],
    &["input_file", "jwt", "server_processes"],
    &["answer_arguments", "baseline", "config_file", "event", "interrupt", "restart", "source_addresses"],
    &["delivery_check", "threshold"],
    &["arguments", "join_check", "run_state"],
    &["client_settings", "command_line", "target_server"],
    &["network_probe", "server_usage"],
    &["schedule_stats"],
    &["phase_stats"],
    &["latencies"],
    &["publishers"],
    &["consumers"],
    &["history_check"],
    &["report"],
    &["evictions", "outputs"],
    &["harness"],
    &["scenario"],
];

fn layer_index(module: &str) -> Option<usize> {
    LAYERS.iter().position(|modules| modules.contains(&module))
}

/// Lists the file's imports that do not point to its own module or a lower layer.
fn import_violations(source: &Source) -> Vec<String> {
    let module = source.module_path();
    // `load/mod.rs` is above all layers.
    let Some(own) = module.get(1) else { return Vec::new() };
    let Some(own_layer) = layer_index(own) else { return vec![format!("{}: `{own}` is not in LAYERS", source.path)] };
    let is_forbidden = |path: &String| {
        let imported = path.strip_prefix("load::").and_then(|path| path.split("::").next());
        imported.filter(|imported| imported != own).and_then(layer_index).is_some_and(|layer| layer >= own_layer)
    };
    let forbidden = source.referenced_crate_paths().into_iter().filter(is_forbidden);
    forbidden.map(|path| format!("{}: must not import `{path}`", source.path)).collect()
}

#[test]
fn load_generator_modules_import_only_from_lower_layers() {
    assert_no_violations(load_generator_sources().iter().flat_map(import_violations));
}

#[test]
fn upward_imports_and_unlisted_modules_are_reported() {
    for (path, text, expected) in [
        ("load/progress.rs", "use super::report::shown;", 1),
        ("load/event/session_workload.rs", "use crate::load::arguments::SessionArgs;", 1),
        ("load/delivery_check.rs", "use super::phase_stats::PhaseStats;", 1),
        ("load/unlisted.rs", "", 1),
        ("load/report/html.rs", "use super::figure::Figure; use crate::load::failure::Failure;", 0),
    ] {
        let source = Source { path: path.to_owned(), text: text.to_owned() };
        assert_eq!(import_violations(&source).len(), expected, "{path}: {text}");
    }
}
