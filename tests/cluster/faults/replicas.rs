//! Compares the files of stopped NATS servers, to tell a replication bug in NATS from a bug in the relay.

use std::collections::BTreeMap;
use std::fs;

use crate::nats::Nats;

/// Describes the first place where two replicas differ. A replica that is only behind does not count.
pub fn divergence(servers: &[Nats]) -> Option<String> {
    let replicas: Vec<_> = servers.iter().map(stored_records).collect();
    assert!(replicas.iter().any(|records| !records.is_empty()), "cannot read the NATS message files");
    replicas.iter().flatten().find_map(|(sequence, record)| {
        let mut reached = replicas.iter().filter(|other| other.range(sequence..).next().is_some());
        let other = reached.find(|other| other.get(sequence) != Some(record))?;
        Some(format!("sequence {sequence} is {record:?} on one server and {:?} on another", other.get(sequence)))
    })
}

/// Returns each record's subject and first line, by sequence number.
fn stored_records(server: &Nats) -> BTreeMap<u64, String> {
    let files = fs::read_dir(server.site.directory.join("store/jetstream/$G/streams/AEP_aep/msgs"));
    let paths = files.into_iter().flatten().map(|file| file.unwrap().path());
    let mut records = BTreeMap::new();
    for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "blk")) {
        let block = fs::read(path).unwrap();
        for subject in memchr::memmem::find_iter(&block, "aep.aep.log.") {
            // The subject follows an 8-byte sequence number, an 8-byte timestamp and a 2-byte length.
            let sequence = u64::from_le_bytes(block[subject - 18..][..8].try_into().unwrap());
            if let Some(length) = memchr::memchr(b'\n', &block[subject..]) {
                records.insert(sequence, block[subject..][..length].escape_ascii().to_string());
            }
        }
    }
    records
}
