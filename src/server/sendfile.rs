//! Decides whether the cores lend large broadcasts to sockets with `sendfile`, and logs the choice.

use std::fs;
use std::path::Path;

use signal_hook::consts::SIGPIPE;
use tracing::{info, warn};

use crate::engine::BoundEngine;
use crate::engine::service::Mail;
use crate::ops::config::Config;
use crate::ops::platform::{is_linux, is_signal_ignored, may_have_seccomp_filter, read_proc};

const MEMORY_SETTINGS: &str = "/sys/kernel/mm";

/// Applies `AEP_SENDFILE`. The default, `off`, is not logged.
pub(super) fn apply_sendfile_setting<M: Mail>(engine: &BoundEngine<M>, config: &Config) {
    if config.sendfile == Some(false) {
        return;
    }

    match (config.sendfile, find_obstacle()) {
        (Some(_), Some(obstacle)) => warn!("broadcasts do not use sendfile: AEP_SENDFILE is on, but {obstacle}"),
        (None, Some(obstacle)) => info!("broadcasts do not use sendfile: {obstacle}"),
        // The host can restore SIGPIPE at any time, and needs an unknown share of the descriptors.
        (None, None) if config.is_embedded() => {
            info!("broadcasts do not use sendfile: an embedded relay needs the setting sendfile=on");
        }
        (None, None) if may_have_seccomp_filter() => info!(
            "broadcasts do not use sendfile: a seccomp filter is active; if it allows memfd_create, pwrite64 and \
             sendfile, set AEP_SENDFILE=on"
        ),
        (_, None) => {
            engine.allow_lending(config.machine.connection_capacity(config.cores));
            info!("large broadcasts use sendfile");
        }
    }
}

/// Returns why lending could end the process or waste its memory, if it could.
fn find_obstacle() -> Option<&'static str> {
    if !is_linux() {
        return Some("it requires Linux");
    }

    // Unlike `send`, `sendfile` has no flag that suppresses the signal for a closed connection.
    if !is_signal_ignored(&read_proc("self/status").unwrap_or_default(), SIGPIPE) {
        return Some("/proc/self/status does not show that SIGPIPE is ignored");
    }

    // A write beyond that limit raises SIGXFSZ, also for a file in memory.
    if rlimit::Resource::FSIZE.get_soft().ok() != Some(rlimit::INFINITY) {
        return Some("the size of files is limited (ulimit -f)");
    }

    // A few lent bytes would keep a whole huge page in memory.
    may_use_huge_pages(Path::new(MEMORY_SETTINGS)).then_some("shared memory may get transparent huge pages")
}

/// Returns whether the kernel's `settings` give shared memory huge pages of any size, or are hidden.
fn may_use_huge_pages(settings: &Path) -> bool {
    let directory = settings.join("transparent_hugepage");
    let sizes = fs::read_dir(&directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut policies = sizes.chain([directory]).filter_map(|path| fs::read_to_string(path.join("shmem_enabled")).ok());

    let is_huge = |policy: String| ["[always]", "[within_size]", "[force]"].iter().any(|mode| policy.contains(mode));
    !settings.exists() || policies.any(is_huge)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_pages_of_any_size_and_hidden_settings_forbid_lending() {
        let settings = std::env::temp_dir().join(format!("aep-huge-pages-{}", uuid::Uuid::new_v4()));
        assert!(may_use_huge_pages(&settings));

        let directory = settings.join("transparent_hugepage");
        fs::create_dir_all(directory.join("hugepages-64kB")).unwrap();
        for (general, of_size, is_huge) in [
            ("always advise [never]", "always [inherit] never", false),
            ("always [advise] never", "always inherit [never]", false),
            ("[always] advise never", "always [inherit] never", true),
            ("[within_size] never", "always inherit [never]", true),
            ("never [force]", "always inherit [never]", true),
            ("always advise [never]", "[always] inherit never", true),
        ] {
            fs::write(directory.join("shmem_enabled"), general).unwrap();
            fs::write(directory.join("hugepages-64kB/shmem_enabled"), of_size).unwrap();
            assert_eq!(may_use_huge_pages(&settings), is_huge, "{general}, {of_size}");
        }
        fs::remove_dir_all(settings).unwrap();
    }
}
