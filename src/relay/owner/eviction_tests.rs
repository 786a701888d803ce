//! Compares the evictions of several owners with a plain list of sessions.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::limits::Limits;
use crate::relay::buffer::compression_tests::noise;
use crate::relay::event::testing::with_event_from_members;

const PRINCIPALS: [&str; 4] = ["AEP_TOKEN", "token:a", "token:b", "jwt:c"];
const SESSIONS_MAX: usize = 12;

/// The sessions of all owners by name, each with its principal, its tick and its bytes.
type SessionList = BTreeMap<String, (String, u64, u64)>;

fn list_sessions(owners: &[Owner]) -> SessionList {
    let sessions = owners.iter().flat_map(|Owner { directory, .. }| {
        directory.session_ids_oldest_first().map(move |(tick, id)| {
            let name = directory.name_and_buffer(id).unwrap().0;
            let principal = directory.session_principal(id).unwrap();
            (name.to_owned(), (principal.name().to_owned(), tick, directory.charged_bytes(id) as u64))
        })
    });
    sessions.collect()
}

fn principal_usage(sessions: &SessionList, principal: &str, cause: EvictionCause) -> u64 {
    let own = sessions.values().filter(|(holder, ..)| holder == principal);
    own.map(|(.., bytes)| if cause == EvictionCause::Bytes { *bytes } else { 1 }).sum()
}

/// Checks that each evicted session was the oldest of a heaviest principal at the time. `writer` is the session being
/// written, with its principal and the bytes that it needs.
fn check_evicted(mut before: SessionList, after: &SessionList, cause: EvictionCause, writer: (&str, &str, u64)) {
    let mut gone: Vec<String> = before.keys().filter(|name| !after.contains_key(*name)).cloned().collect();
    while !gone.is_empty() {
        let weight =
            |principal: &str| principal_usage(&before, principal, cause) + u64::from(principal == writer.1) * writer.2;
        // A writer whose principal has no other session gives up its own events, and so becomes lighter.
        let is_alone = !before.iter().any(|(name, (holder, ..))| holder == writer.1 && name != writer.0);
        let least = |principal: &str| if principal == writer.1 && is_alone { writer.2 } else { weight(principal) };
        let is_next = |name: &String| {
            let (principal, tick, _) = &before[name];
            let mut others = before.iter().filter(|(other, (holder, ..))| holder == principal && *other != writer.0);
            PRINCIPALS.iter().all(|other| least(other) <= weight(principal)) && others.all(|(_, own)| own.1 >= *tick)
        };
        let next = gone.iter().position(is_next).unwrap_or_else(|| panic!("{gone:?} of {before:?} for {writer:?}"));
        before.remove(&gone.swap_remove(next));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn the_principal_with_the_highest_usage_loses_its_oldest_session_on_any_core(
        cores in 1..5_usize,
        writes in prop::collection::vec(
            (0..PRINCIPALS.len(), 0..16_usize, prop_oneof![0..300_usize, 0..200_000_usize]),
            1..120,
        ),
    ) {
        let limits = Limits { sessions_max: SESSIONS_MAX, replay_bytes_max: 1 << 20, ..Limits::default() };
        let shared = Arc::new(Shared::new(limits, cores, false));
        shared.principals().enable();
        let mut owners: Vec<_> =
            shared.owners.all_cores().map(|core| Owner::new(core, Arc::clone(&shared), Arc::default())).collect();

        for (tick, (principal, session, bytes)) in (1..).zip(writes) {
            // Later principals have fewer sessions.
            let name = format!("{principal}-{}", session >> principal);
            let principal = PRINCIPALS[principal];
            let usage = shared.principals().usage_for_principal(principal);
            let own = usize::from(shared.owners.owner_of(&name).0);
            let data = "x".repeat(bytes);
            let members = format!(r#""type":"run.started","session":"{name}","seq":{tick},"x":"{data}""#);

            let before = list_sessions(&owners);
            let needed = with_event_from_members(&members, |event| {
                while let Err(RemoteEviction(core, oldest)) =
                    owners[own].write_event(&name, &event, Some(&usage), tick, &mut 0)
                {
                    assert!(owners[usize::from(core.0)].evict_session_if_still_oldest(oldest, EvictionCause::Bytes));
                }
                event.raw().len() as u64
            });
            let written = list_sessions(&owners);
            check_evicted(before, &written, EvictionCause::Bytes, (&name, principal, needed));

            while shared.claim_eviction() {
                let (core, oldest) = shared.next_session_to_evict().unwrap();
                prop_assert!(owners[usize::from(core.0)].evict_session_if_still_oldest(oldest, EvictionCause::Sessions));
            }
            let after = list_sessions(&owners);
            prop_assert_eq!(after.len(), written.len().min(SESSIONS_MAX));
            check_evicted(written, &after, EvictionCause::Sessions, ("", "", 0));

            for report in shared.principals().usage_reports(Now(0)) {
                let expected = [EvictionCause::Sessions, EvictionCause::Bytes]
                    .map(|cause| principal_usage(&after, &report.principal, cause));
                prop_assert_eq!([report.sessions, report.buffer_bytes], expected);
            }
        }
    }
}

/// Writes an event with a text of `bytes`, of which a quarter does not compress.
fn write_typical_event(owners: &mut [Owner], principal: &str, session: &str, bytes: usize) {
    let shared = Arc::clone(&owners[0].shared);
    let (usage, tick) = (shared.principals().usage_for_principal(principal), shared.take_ticks(1));
    let random: String = noise(tick, bytes / 4).iter().map(|byte| char::from(b'a' + byte % 26)).collect();
    let members =
        format!(r#""type":"run.started","id":"{tick}","session":"{session}","seq":{tick},"x":"{random:x<bytes$}""#);

    let own = usize::from(shared.owners.owner_of(session).0);
    with_event_from_members(&members, |event| {
        while let Err(RemoteEviction(core, oldest)) =
            owners[own].write_event(session, &event, Some(&usage), tick, &mut 0)
        {
            assert!(owners[usize::from(core.0)].evict_session_if_still_oldest(oldest, EvictionCause::Bytes));
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_full_pool_of_compressed_sessions_spares_a_light_principal_and_follows_the_load_to_other_cores() {
    const BUDGET: usize = 4 << 20;
    let shared = Arc::new(Shared::new(Limits { replay_bytes_max: BUDGET, ..Limits::default() }, 4, false));
    shared.principals().enable();
    let mut owners: Vec<_> =
        shared.owners.all_cores().map(|core| Owner::new(core, Arc::clone(&shared), Arc::default())).collect();
    let mut names = (0..).map(|number| format!("heavy-{number}"));

    // The light principal's blocks lie between the others, so that evictions seldom free a whole chunk.
    let mut light_events = 0;
    for (cores, bytes, batches) in [(0..4, 400, 40), (0..1, 400, 40), (1..2, 8000, 5), (2..3, 30_000, 1)] {
        for _ in 0..batches {
            let is_on_cores = |name: &String| cores.contains(&shared.owners.owner_of(name).0);
            let sessions: Vec<String> = names.by_ref().filter(is_on_cores).take(10).collect();
            for round in 0..50 {
                sessions.iter().for_each(|session| write_typical_event(&mut owners, "token:a", session, bytes));
                if round % 5 == 0 {
                    write_typical_event(&mut owners, "token:b", &format!("light-{}", light_events % 8), 400);
                    light_events += 1;
                }
            }
        }

        let kept = owners.iter().flat_map(|owner| owner.directory.sessions_newest_first());
        let light = kept.filter(|(_, name, _)| name.starts_with("light"));
        assert_eq!(light.map(|(_, _, buffer)| buffer.len()).sum::<usize>(), light_events);

        // The free segments of one core are of no use to another, which matters only if the load is uneven.
        let thirds_min = if cores.len() == owners.len() { 2 } else { 1 };
        let charged = list_sessions(&owners).values().map(|(.., bytes)| *bytes as usize).sum::<usize>();
        assert!(
            charged > BUDGET / 3 * thirds_min,
            "sessions hold {charged} bytes after events of {bytes} on the cores {cores:?}"
        );
    }
}
