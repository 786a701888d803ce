//! The histories of two cells and their map, as release aaa4ce01 (0.11.0) and its npm package wrote them.
//!
//! The token `app` published everything to `west`, and that release's `move` copied two keys to `east`:
//!
//! - `acme` has three conversations, and `acme/build` with an open question. It was assigned to `east`, where
//!   `acme/ann/branches` got two more turns. `west` still has the old copy.
//! - `globex` has one session with an open question. It was copied, but the map still marks it as moving.
//! - `initech/build` and `build` have stayed in `west`.
//!
//! `messages.json` is what that package showed for each conversation in `east`. The library's
//! `released-branches.test.mjs` describes the conversations, and checks that today's package shows the same.

use flate2::read::GzDecoder;
use sha2::{Digest, Sha256};

use super::*;

/// The number of events in one of that release's replays, and the SHA-256 of their sorted lines.
type ReplayDigest = (usize, &'static str);

const ACME: ReplayDigest = (173, "5337d769edfb3a711c5b7e39b9ab0b470b52d6080ffb8d8130fca676ba61a110");
const ACME_OLD_COPY: ReplayDigest = (151, "edd23f3b858015e301c71b78728d45abdf0973415e3146050f1d394e5b0ab950");
const GLOBEX: ReplayDigest = (4, "428963005f3cb0e67207291b713e927f716156cca4e7e054943da4324ce608e7");
const INITECH: ReplayDigest = (3, "7056b74942521d43a374d5db9d4420fd8ad35cc861596054586c67c529e6caa7");
/// The cursor of the empty history of `west`.
const FIRST_WEST_CURSOR: &str = "cBC0lCRQuoyAAAAAAAAAAAAAAA";
const MOVER_TOKEN: &str = "mover-0123456789abcdef0123456789";

struct ReleasedCells {
    west: Relay,
    east: Relay,
    map: PathBuf,
}

impl ReleasedCells {
    fn start() -> Self {
        let directory = scratch_directory("released-cells");
        let (map, config, token) = (directory.join("map"), directory.join("relay.toml"), directory.join("mover"));
        fs::write(&map, include_str!("aaa4ce01/cells.map")).unwrap();
        fs::write(&token, MOVER_TOKEN).unwrap();
        let grants = "publish = true\nread = true\ncommand = true\nerase = true";
        fs::write(&config, format!("[[auth.token]]\nname = 'mover'\nfile = '{}'\n{grants}", token.display())).unwrap();

        let start_cell = |name: &str, packed: &[u8]| {
            let data = scratch_directory("history");
            let mut database = fs::File::create(data.join("history.db")).unwrap();
            std::io::copy(&mut GzDecoder::new(packed), &mut database).unwrap();
            start_history_relay_with(&data, 3, &[("AEP_CELL", name), ("AEP_HISTORY_AGE", "36500d")], |options| {
                options.env("AEP_CELL_MAP", map.display()).env("AEP_CONFIG", config.display());
            })
        };
        let west = start_cell("west", include_bytes!("aaa4ce01/west/history.db.gz"));
        let east = start_cell("east", include_bytes!("aaa4ce01/east/history.db.gz"));
        Self { west, east, map }
    }

    /// Runs `aep-relay move` from `west` to `east`, and checks that it succeeds.
    #[track_caller]
    fn run_move(&self, key: &str, flags: &[&str]) {
        let [from, to] = [&self.west, &self.east].map(|cell| format!("http://{}", cell.address()));
        let mut command = Command::new(Relay::binary_path());
        command.env_clear().env("AEP_TOKEN", MOVER_TOKEN).args(["move", key, "--from", &from, "--to", &to]);
        let output = command.args(flags).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    fn assign_globex_to_east(&self) {
        let new_map = self.map.with_extension("new");
        fs::write(&new_map, "/ west\nacme east\nglobex east\n").unwrap();
        fs::rename(new_map, &self.map).unwrap();
        for cell in [&self.west, &self.east] {
            cell.signal("HUP");
            wait_until("the map is applied", || {
                let placement = cell.get("/cells?key=globex").json();
                placement["owner"] == "east" && placement["settled"] == true
            });
        }
    }
}

/// Returns the sorted events of a replay, with all their content.
#[track_caller]
fn full_replay(cell: &Relay, parameters: &[(&str, &str)]) -> Vec<String> {
    sorted_events(replay_events(cell, &[parameters, &[("capture", "full")]].concat()))
}

#[track_caller]
fn assert_released_replay(cell: &Relay, parameters: &[(&str, &str)], released: ReplayDigest) {
    let events = full_replay(cell, parameters);
    let hash: String = Sha256::digest(events.join("\n") + "\n").iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!((events.len(), hash.as_str()), released);
}

fn open_question_ids(cell: &Relay) -> Vec<String> {
    let page = cell.get("/questions").json();
    let questions = page["questions"].as_array().unwrap();
    questions.iter().map(|question| question["event"]["id"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn released_cells_keep_every_byte_and_show_each_key_in_one_cell() {
    let ReleasedCells { west, east, .. } = &ReleasedCells::start();
    assert_released_replay(east, &[], ACME);
    assert_released_replay(west, &[("prefix", "acme/"), ("old_copy", "1")], ACME_OLD_COPY);
    assert_released_replay(west, &[("prefix", "initech/")], INITECH);
    assert_released_replay(west, &[("prefix", "globex")], GLOBEX);
    assert_eq!(open_question_ids(east), ["acme-question"]);
    assert_eq!(open_question_ids(west), ["globex-question"]);

    let parameters = [("cursor", FIRST_WEST_CURSOR), ("prefix", "initech/"), ("capture", "full")];
    let resumed = CursorStream::open(west, &parameters, &[]).read_replay();
    assert_eq!(resumed, expected_replay(&[], &full_replay(west, &[("prefix", "initech/")])));
}

#[test]
fn the_old_copy_of_a_released_move_can_be_removed() {
    let cells = ReleasedCells::start();
    cells.run_move("acme", &["--remove-old-copy"]);

    assert_eq!(full_replay(&cells.west, &[("prefix", "acme/"), ("old_copy", "1")]), [""; 0]);
    assert_released_replay(&cells.east, &[("prefix", "acme/")], ACME);
    assert_released_replay(&cells.west, &[("prefix", "initech/")], INITECH);
}

#[test]
fn a_move_that_the_release_began_can_be_finished() {
    let cells = ReleasedCells::start();
    cells.run_move("globex", &[]);
    cells.assign_globex_to_east();
    cells.run_move("globex", &["--remove-old-copy"]);

    assert_released_replay(&cells.east, &[("prefix", "globex/")], GLOBEX);
    assert_eq!(sorted_events(open_question_ids(&cells.east)), ["acme-question", "globex-question"]);
    assert_eq!(open_question_ids(&cells.west), [""; 0]);
}
