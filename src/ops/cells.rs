//! The map from keys to cells, and this relay's place in it (`docs/reference/cells.md`).
//!
//! HAProxy routes by the same file, so the parser refuses whatever HAProxy would read differently.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};

use siphasher::sip::SipHasher13;

use crate::base::invisible_characters::InvisibleCharacter;

/// The key of the map's line for the default cell, and of every session whose name has no `/`.
pub(crate) const DEFAULT_KEY: &str = "/";
/// The session of `aep-relay check`. Every cell accepts it, so that each can be monitored.
pub(crate) const CHECK_SESSION: &str = "aep-relay-check";
/// The key of that session. No map can list it.
const CHECK_KEY: &str = "//";
pub(crate) const CELL_NAME_RULE: &str = "a cell's name has only letters, digits, _ and -";
/// The principal of a client that has the main token, or needs none.
const MAIN_PRINCIPAL: &str = "AEP_TOKEN";
/// HAProxy reads a line that exceeds its buffer as several lines.
const LINE_BYTES_MAX: usize = 4096;

/// Returns the key of every session whose name begins with `prefix`, or `None` if their keys differ.
pub(crate) fn key_of_prefix(prefix: &str) -> Option<&str> {
    prefix.split_once('/').map(|(key, _)| key)
}

pub(crate) fn key_of_session(session: &str) -> &str {
    key_of_prefix(session).unwrap_or(if session == CHECK_SESSION { CHECK_KEY } else { DEFAULT_KEY })
}

pub(crate) fn is_cell_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
}

/// Returns whether a map can give a key a line of its own, without which it cannot move.
pub(crate) fn is_movable_key(key: &str) -> bool {
    let line = format!("{key} cell");
    key != DEFAULT_KEY && matches!(parse_line(line.as_bytes()), Ok(Some((listed, _))) if listed == key)
}

/// The cell that owns a key, and the key's mark if it is moving.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    pub(crate) owner: Box<str>,
    pub(crate) mark: Option<Box<MovingMark>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MovingMark {
    pub(crate) destination: Box<str>,
    /// The only principal that may use the key.
    mover: Box<str>,
}

/// A valid map file. It has an entry for [`DEFAULT_KEY`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CellMap(HashMap<Box<str>, Placement>);

impl CellMap {
    /// Parses a map file. The error gives the line and the cause.
    pub(crate) fn parse(file: &[u8]) -> Result<Self, String> {
        let mut keys = HashMap::new();
        for (number, line) in (1..).zip(file.split(|byte| *byte == b'\n')) {
            if let Some((key, placement)) = parse_line(line).map_err(|cause| line_error(number, line, cause))?
                && keys.insert(Box::from(key), placement).is_some()
            {
                return Err(format!("line {number}: the key {key:?} is already listed"));
            }
        }
        if !keys.contains_key(DEFAULT_KEY) {
            return Err("no line names the default cell; add one such as `/ west`".to_owned());
        }
        Ok(Self(keys))
    }

    /// Returns the key's entry, or else that of the default cell.
    pub(crate) fn placement(&self, key: &str) -> &Placement {
        self.0.get(key).unwrap_or_else(|| &self.0[DEFAULT_KEY])
    }

    /// Returns the keys that have a line, including [`DEFAULT_KEY`].
    pub(crate) fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(|key| &**key)
    }

    /// Returns the cells that the map names, as an owner or as a destination.
    pub(crate) fn cell_names(&self) -> BTreeSet<&str> {
        let destinations =
            self.0.values().filter_map(|placement| placement.mark.as_ref()).map(|mark| &*mark.destination);
        self.0.values().map(|placement| &*placement.owner).chain(destinations).collect()
    }

    /// Hashes all entries. Comments, spacing and the order of the lines do not matter, and every process gets the same
    /// value.
    pub(crate) fn fingerprint(&self) -> u64 {
        let hashes = self.0.iter().map(|(key, Placement { owner, mark })| {
            let (destination, mover) = mark.as_ref().map_or(("", ""), |mark| (&mark.destination, &mark.mover));
            SipHasher13::new().hash(format!("{key} {owner} {destination} {mover}").as_bytes())
        });
        hashes.fold(0, u64::wrapping_add)
    }
}

fn line_error(number: usize, line: &[u8], cause: &str) -> String {
    match str::from_utf8(line).ok().and_then(|line| InvisibleCharacter::find(line, None)) {
        Some(InvisibleCharacter { name, column, .. }) => {
            format!("line {number}: {cause}; it has {name} at column {column}")
        }
        None => format!("line {number}: {cause}"),
    }
}

/// Returns a line's entry, or `None` for a comment or a blank line.
fn parse_line(line: &[u8]) -> Result<Option<(&str, Placement)>, &'static str> {
    let line = str::from_utf8(line.strip_suffix(b"\r").unwrap_or(line)).map_err(|_| "the text is not UTF-8")?;
    if line.len() > LINE_BYTES_MAX {
        return Err("the line is longer than 4096 bytes");
    }
    if line.contains(|c: char| c == '\u{feff}' || (c.is_control() && c != '\t')) {
        return Err("a line cannot contain a byte order mark or a control character");
    }

    let (key, owner, mark) = match *Vec::from_iter(line.split_ascii_whitespace()) {
        [] => return Ok(None),
        _ if line.starts_with('#') => return Ok(None),
        [key, ..] if key.starts_with('#') => return Err("a comment must begin in the first column"),
        [key, ..] if key != DEFAULT_KEY && key.contains('/') => return Err("a key cannot contain /"),
        ref words if words.iter().any(|word| has_invisible_character(word)) => {
            return Err("an entry cannot contain an invisible character");
        }
        [key, ..] if has_punctuation_of_another_format(key) => {
            return Err("a key cannot be quoted, contain a comma or a semicolon, or end in a colon");
        }
        [key, owner] => (key, owner, None),
        [key, owner, "moving-to", destination, "by", mover] => {
            if key == DEFAULT_KEY || destination == owner {
                return Err("only a key other than / can move, and only to another cell");
            }
            if mover != MAIN_PRINCIPAL && !matches!(mover.split_once(':'), Some(("token" | "jwt", _))) {
                return Err("the mover's principal must be token:NAME, jwt:SUBJECT or AEP_TOKEN");
            }
            (key, owner, Some(Box::new(MovingMark { destination: destination.into(), mover: mover.into() })))
        }
        _ => return Err("expected `KEY CELL` or `KEY CELL moving-to CELL by PRINCIPAL`, without a comment after it"),
    };
    if !is_cell_name(owner) || mark.as_ref().is_some_and(|mark| !is_cell_name(&mark.destination)) {
        return Err(CELL_NAME_RULE);
    }
    Ok(Some((key, Placement { owner: owner.into(), mark })))
}

fn has_invisible_character(word: &str) -> bool {
    // Apart from these three characters, `escape_debug` escapes only what cannot be printed.
    word.split(['"', '\'', '\\']).any(|part| part.escape_debug().ne(part.chars()))
}

/// Returns whether a key looks like one from CSV, JSON or YAML, whose punctuation would make it a different key.
fn has_punctuation_of_another_format(key: &str) -> bool {
    const QUOTES: &[char] = &['"', '\'', '`', '“', '”', '„', '‘', '’', '«', '»'];
    key.starts_with(QUOTES) || key.ends_with(QUOTES) || key.contains([',', ';']) || key.ends_with(':')
}

/// What a cell does with a client's use of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyAccess<'a> {
    Allowed,
    /// The key is moving from or to this cell, and the client is not the mover.
    Moving,
    /// The key belongs to the named cell.
    Elsewhere(&'a str),
}

/// This relay's cell under one version of the map.
#[derive(Debug)]
pub(crate) struct Cell {
    pub(crate) name: String,
    pub(crate) map: CellMap,
    /// Covers the name and the map, so that the relays of a cluster can compare them.
    pub(crate) fingerprint: u64,
    /// Whether the map marks a key as moving out of this cell.
    #[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only heartbeats report it"))]
    pub(crate) has_leaving_key: bool,
    /// The cores that may still have connections or unstored events that only an earlier map allows.
    unsettled_cores: AtomicUsize,
}

impl Cell {
    pub(crate) fn new(name: String, map: CellMap, cores: usize) -> Self {
        let fingerprint = map.fingerprint() ^ SipHasher13::new().hash(name.as_bytes());
        let has_leaving_key = map.0.values().any(|placement| placement.mark.is_some() && *placement.owner == *name);
        Self { name, map, fingerprint, has_leaving_key, unsettled_cores: AtomicUsize::new(cores) }
    }

    /// Decides whether a client may use a key. `principal` is the name of its scoped token, if it has one.
    pub(crate) fn access(&self, key: &str, principal: Option<&str>) -> KeyAccess<'_> {
        let placement @ Placement { owner, mark } = self.map.placement(key);
        match mark {
            _ if key == CHECK_KEY => KeyAccess::Allowed,
            _ if **owner != self.name && !self.is_destination(placement) => KeyAccess::Elsewhere(owner),
            Some(mark) if *mark.mover != *principal.unwrap_or(MAIN_PRINCIPAL) => KeyAccess::Moving,
            _ => KeyAccess::Allowed,
        }
    }

    pub(crate) fn is_destination(&self, placement: &Placement) -> bool {
        placement.mark.as_ref().is_some_and(|mark| *mark.destination == self.name)
    }

    /// Counts a core that has settled. Returns whether it was the last one.
    pub(crate) fn record_settled_core(&self) -> bool {
        self.unsettled_cores.fetch_sub(1, Ordering::AcqRel) == 1
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.unsettled_cores.load(Ordering::Acquire) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_may_have_comments_blank_lines_tabs_and_crlf() {
        let file =
            "# a \"comment\",\u{a0}\r\n\r\n \t\n  /\twest \r\né|1 east\tmoving-to  b by jwt:https://a#b\nacme east";
        CellMap::parse("/ a\no'brien@a.example b\nurn:a\\b= b\nहिन्दी b\ne\u{301} b".as_bytes()).unwrap();
        let map = CellMap::parse(file.as_bytes()).unwrap();
        for (session, owner) in
            [("acme/a/b", "east"), ("é|1/", "east"), ("acme", "west"), ("Acme/a", "west"), ("/acme/a", "west")]
        {
            assert_eq!(&*map.placement(key_of_session(session)).owner, owner, "{session}");
        }
    }

    #[test]
    fn the_fingerprint_depends_only_on_the_entries() {
        let fingerprint = |file: &str| CellMap::parse(file.as_bytes()).unwrap().fingerprint();
        assert_eq!(fingerprint("/ a\nk b\n"), fingerprint("# comment\nk\tb\r\n\n/  a"));

        let maps = ["/ a", "/ a\nk b", "/ b\nk a", "/ a\nk b moving-to a by jwt:m", "/ a\nk b moving-to a by jwt:n"];
        assert_eq!(BTreeSet::from(maps.map(fingerprint)).len(), maps.len());
    }

    #[test]
    fn an_invalid_map_is_refused_with_the_line_and_the_cause() {
        let long_comment = [b"/ a\n#", &[b'x'; LINE_BYTES_MAX][..]].concat();
        for (file, expected) in [
            (&b""[..], "no line names the default cell"),
            (b"acme east\n", "no line names the default cell"),
            (b"/ a\nk a\nk a", "line 3: the key \"k\" is already listed"),
            (b"\xef\xbb\xbf/ a", "line 1: a line cannot contain a byte order mark"),
            (b"\xff\xfe/\0", "line 1: the text is not UTF-8"),
            (b"/ a\rk b\r", "line 1: a line cannot contain a byte order mark or a control"),
            (b"/ a\nk\0 b", "line 2: a line cannot contain a byte order mark or a control"),
            (&long_comment[..], "line 2: the line is longer"),
            (b"/ a\n # b", "line 2: a comment must begin"),
            (b"/ a\nk/ b", "line 2: a key cannot contain /"),
            (b"/ a\n\"k\" b", "line 2: a key cannot be quoted"),
            (b"/ a\n'k' b", "line 2: a key cannot be quoted"),
            ("/ a\n“k” b".as_bytes(), "line 2: a key cannot be quoted"),
            (b"/ a\nk, b", "line 2: a key cannot be quoted"),
            (b"/ a\nk;l b", "line 2: a key cannot be quoted"),
            (b"/ a\nk: b", "line 2: a key cannot be quoted"),
            ("/ a\nk\u{a0} b".as_bytes(), "line 2: an entry cannot contain an invisible"),
            ("/ a\nk\u{202f}b".as_bytes(), "line 2: an entry cannot contain an invisible"),
            ("/ a\n\u{200b}k b".as_bytes(), "line 2: an entry cannot contain an invisible"),
            ("/ a\nk a moving-to b by token:m\u{a0}".as_bytes(), "line 2: an entry cannot contain an invisible"),
            (b"/ a\nk", "line 2: expected"),
            (b"/ a # default", "line 1: expected"),
            (b"/ a\nk a moving-to b", "line 2: expected"),
            (b"/ a.b", "line 1: a cell's name"),
            (b"/ a\nk a moving-to b.c by token:m", "line 2: a cell's name"),
            (b"/ a moving-to b by token:m", "line 1: only a key other than /"),
            (b"/ a\nk a moving-to a by token:m", "line 2: only a key other than /"),
            (b"/ a\nk a moving-to b by m", "line 2: the mover's principal"),
        ] {
            let error = CellMap::parse(file).unwrap_err();
            assert!(error.starts_with(expected), "{:?}: {error}", String::from_utf8_lossy(file));
        }
    }
}
