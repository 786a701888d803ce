"""Build aep-relay and aep-load with profile-guided optimisation, in target/TARGET/release.

The script builds instrumented binaries, runs the load in perf/pgo/training.py over loopback, and builds again with the
profile. It needs openssl and `rustup component add llvm-tools`. Without rustup, set LLVM_PROFDATA to an llvm-profdata
of the LLVM version that `rustc -vV` prints.

RUSTFLAGS, CARGO_ENCODED_RUSTFLAGS and Cargo's `target.*.rustflags` apply to both builds. `build.rustflags` does not.
"""

import argparse
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from pgo.training import STAGES, relay_profile, train

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = ("aep-relay", "aep-load")
# The programs share their compiled dependencies, and so one profile. aep-load's counts keep its loops from being
# compiled as cold code. The relay's counts are multiplied by this weight, so that they decide what is hot.
RELAY_WEIGHT = 10


def output(*command: str | Path) -> str:
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def find_profdata() -> str:
    """Return the absolute path of llvm-profdata."""
    bundled = Path(output("rustc", "--print", "target-libdir")).parent / "bin/llvm-profdata"
    wanted = os.environ.get("LLVM_PROFDATA") or str(bundled)
    if not (found := shutil.which(wanted)):
        sys.exit(f"{wanted} is missing; run `rustup component add llvm-tools`, or set LLVM_PROFDATA")
    return os.path.abspath(found)


def check_profile(profdata: str, profile: Path) -> None:
    """Exit unless the profile shows that code ran. The compiler would accept an empty one."""
    is_written = profile.exists() and profile.stat().st_size > 0
    summary = output(profdata, "show", profile) if is_written else ""
    if not re.search(r"^Maximum (function|internal block) count: [1-9]", summary, re.MULTILINE):
        sys.exit(f"the profile {profile} is missing or empty")


def check_toolchain(profdata: str, target: str) -> None:
    """Profile an empty program, to detect a missing target or a mismatched llvm-profdata before the long build."""
    with tempfile.TemporaryDirectory() as directory:
        program = Path(directory, "empty")
        profile = Path(directory, "empty.profraw")
        command = ["rustc", "-", f"--target={target}", "-Cprofile-generate", "-o", str(program)]
        subprocess.run(command, input=b"fn main() {}", cwd=ROOT, check=True)
        subprocess.run([program], env={"LLVM_PROFILE_FILE": str(profile)}, check=True)
        check_profile(profdata, profile)


def build(options: argparse.Namespace, flag: str) -> None:
    """Build the programs with one more compiler flag.

    Both builds need the same Cargo profile. It affects the symbol names, by which the compiler looks up the counts.
    """
    # With --target, the flag does not apply to build scripts and macros, so Cargo compiles those only once.
    command = ["cargo", "build", "--release", "--locked", f"--target={options.target}"]
    command += [f"--bin={program}" for program in PROGRAMS]
    command += [f"--config={setting}" for setting in options.config]
    environment = dict(os.environ)
    # Cargo uses only the first of these three sources that is set.
    if "CARGO_ENCODED_RUSTFLAGS" in environment:
        flags = filter(None, environment["CARGO_ENCODED_RUSTFLAGS"].split("\x1f"))
        environment["CARGO_ENCODED_RUSTFLAGS"] = "\x1f".join([*flags, flag])
    elif "RUSTFLAGS" in environment:
        environment["CARGO_ENCODED_RUSTFLAGS"] = "\x1f".join([*environment["RUSTFLAGS"].split(), flag])
    else:
        command.append(f"--config=target.'cfg(all())'.rustflags={json.dumps([flag], ensure_ascii=False)}")
    subprocess.run(command, cwd=ROOT, env=environment, check=True)


def merge(profdata: str, directory: Path) -> Path:
    """Check and merge the training's profiles, and return the merged file."""
    relay_profiles = [relay_profile(directory, stage) for stage in STAGES]
    load_profiles = sorted(directory.glob("load-*.profraw"))
    if not load_profiles:
        sys.exit(f"aep-load wrote no profile to {directory}")
    for profile in relay_profiles + load_profiles:
        check_profile(profdata, profile)
    merged = directory / "merged.profdata"
    weighted = [f"--weighted-input={RELAY_WEIGHT},{profile}" for profile in relay_profiles]
    output(profdata, "merge", "--output", merged, *weighted, *load_profiles)
    # A new name changes the compiler's flags, so no build cache can reuse code from an earlier profile.
    digest = hashlib.sha256(merged.read_bytes()).hexdigest()
    return merged.rename(merged.with_stem(digest[:16]))


def build_with_profile() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--target", help="a Rust target whose programs run on this machine (default: the host)")
    parser.add_argument("--config", action="append", default=[], metavar="KEY=VALUE", help="a Cargo setting; repeatable")
    options = parser.parse_args()
    options.target = options.target or output("rustc", "--print", "host-tuple")
    if not shutil.which("openssl"):
        sys.exit("openssl is missing; the training needs it to create a TLS certificate")
    profdata = find_profdata()
    check_toolchain(profdata, options.target)

    settings = [f"--config={setting}" for setting in options.config]
    metadata = json.loads(output("cargo", "metadata", "--no-deps", "--format-version=1", *settings))
    release = Path(metadata["target_directory"], options.target, "release")
    training = release.with_name("pgo")
    shutil.rmtree(training, ignore_errors=True)
    training.mkdir(parents=True)

    build(options, f"-Cprofile-generate={training}")
    # If the training fails, no instrumented binary must remain where it could be installed or packaged.
    for program in PROGRAMS:
        (release / program).rename(training / program)
    train(binaries=training, profiles=training)
    build(options, f"-Cprofile-use={merge(profdata, training)}")
    for program in PROGRAMS:
        print(f"built: {release / program}")


def main() -> None:
    try:
        build_with_profile()
    except (OSError, subprocess.SubprocessError) as error:
        sys.exit(f"the profile-guided build failed: {error}")
