//! The script that hooks and services run in place of the program.
//!
//! Its path never changes, so an upgrade changes no service file, and no hook that Codex would ask about again. It
//! runs the program through a symbolic link. If an upgrade has removed the link's target, the script looks the program
//! up in `PATH` and repairs the link. A service has only a short `PATH`, so the script adds the package managers'
//! usual directories.
//!
//! For a hook, the script reports a missing or damaged program with status 1, which blocks no agent. Commands of
//! earlier releases depend on that, because they do not end in a guard of their own.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::SetupResult;
use super::plan::SetupPlan;
use crate::client::installation::{Installation, stable_program_path};
use crate::client::user_files::{create_directory, shell_quote_path};

const SCRIPT: &str = r#"#!/bin/sh
# Written by `aep-relay setup`. Runs aep-relay, and finds it again if an upgrade has moved it.
program=LINK
if [ ! -x "$program" ]; then
    search=$PATH:$HOME/.cargo/bin:$HOME/.local/bin:$HOME/.local/share/mise/shims:$HOME/.asdf/shims
    search=$search:$HOME/.nix-profile/bin:/opt/homebrew/bin:/usr/local/bin:/usr/bin:/bin
    found=$(PATH=$search; command -v aep-relay)
    if [ "${found#/}" = "$found" ] || [ "$found" -ef "$0" ]; then
        echo "aep-relay is not in PATH; install it, and run 'aep-relay setup'" >&2
        [ "$1" = hook ] && exit 1
        exit 127
    fi
    PATH=$search ln -sf "$found" "$program"
    program=$found
fi
if [ "$1" = hook ]; then
    "$program" "$@" || exit 1
    exit 0
fi
exec "$program" "$@"
"#;

/// Replaces the script after a removal. An agent that is running keeps calling the hooks that it has loaded.
const RETIRED_SCRIPT: &str = r#"#!/bin/sh
# Left by `aep-relay setup --remove` for agents that were running. Delete it once they have ended.
[ "$1" = hook ] && exit 0
echo "the setup of aep-relay was removed; run 'aep-relay setup'" >&2
exit 127
"#;

fn launcher_script(link: &Path) -> SetupResult<String> {
    Ok(SCRIPT.replacen("LINK", &shell_quote_path(link)?, 1))
}

pub(super) fn plan_removal(installation: &Installation, plan: &mut SetupPlan) -> Result<(), String> {
    if installation.launcher.exists() {
        plan.plan_file_write_with_mode(
            &installation.launcher,
            RETIRED_SCRIPT,
            0o700,
            "do nothing for agents that still run",
        )?;
    }
    plan.plan_file_deletion(&installation.program_link, "the launcher's link");
    Ok(())
}

pub(super) struct ProgramLauncher<'a> {
    script: &'a Path,
    link: &'a Path,
    program: PathBuf,
}

impl<'a> ProgramLauncher<'a> {
    pub(super) fn new(installation: &'a Installation) -> io::Result<Self> {
        Ok(Self { script: &installation.launcher, link: &installation.program_link, program: stable_program_path()? })
    }

    fn symlink_points_to_program(&self) -> bool {
        fs::read_link(self.link).is_ok_and(|target| target == self.program)
    }

    pub(super) fn plan_symlink_and_script(&self, plan: &mut SetupPlan) -> SetupResult<()> {
        if !self.symlink_points_to_program() {
            plan.add_description(format!("link {} to {}", self.link.display(), self.program.display()));
        }
        let script = launcher_script(self.link)?;
        Ok(plan.plan_file_write_with_mode(self.script, &script, 0o700, "a launcher that outlasts upgrades")?)
    }

    /// Points the link to this program. Hooks may be running, so the link is replaced atomically.
    pub(super) fn update_symlink(&self) -> Result<(), String> {
        let next = self.link.with_extension("next");
        let _usually_missing = fs::remove_file(&next);
        let created = self.link.parent().map_or(Ok(()), create_directory).and_then(|()| symlink(&self.program, &next));
        let linked = created.and_then(|()| fs::rename(&next, self.link));
        linked.map_err(|error| format!("cannot create {}: {error}", self.link.display()))
    }
}
