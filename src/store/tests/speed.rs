//! Measurements, run by hand: `cargo test --release store::tests::speed -- --ignored --nocapture`.

use std::time::Instant;

use rusqlite::params;

use super::*;

const POSTED: &str = match std::str::from_utf8(&[b'x'; 500]) {
    Ok(text) => text,
    Err(_) => "",
};

#[test]
#[ignore = "a measurement"]
fn tracked_event_throughput_compared_with_bare_sqlite() {
    for (batch, batches) in [(1, 300), (50, 100), (1000, 20)] {
        for settled in [false, true] {
            let mut ratios: Vec<f64> = Vec::new();
            for _ in 0..7 {
                let ours = measure_store_throughput(batch, batches, settled);
                let bare = measure_bare_sqlite_throughput(batch, batches, settled);
                println!("    {ours:.0}/s, bare {bare:.0}/s");
                ratios.push(ours / bare);
            }
            ratios.sort_by(f64::total_cmp);
            let what = if settled { "stored and settled" } else { "stored" };
            println!("batches of {batch}, {what}: {:.2} of bare SQLite", ratios[3]);
        }
    }
}

fn sequences_of_commit(ticket: u64, batch: u64) -> impl Iterator<Item = u64> {
    ticket * batch + 1..=ticket * batch + batch
}

/// Returns the events per second when each commit is awaited. With `settled`, a second commit acknowledges each batch.
fn measure_store_throughput(batch: u64, batches: u64, settled: bool) -> f64 {
    let scratch = ScratchDirectory::new();
    let running = RunningStore::start(scratch.open().0);
    let began = Instant::now();
    for ticket in 0..batches {
        let saved = |n| [Edit::SaveEvent(event_row(7, n, POSTED.as_bytes())), Edit::Track(pending_row(7, n))];
        let edits = sequences_of_commit(ticket, batch).flat_map(saved).collect();
        assert_eq!(running.commit(ticket, edits, Vec::new()), committed_response(ticket));
        if settled {
            let acked = |n| [settle_delivery_edit(7, n), Edit::DropEvents { session: 7, sequences: n..n + 1 }];
            let edits = sequences_of_commit(ticket, batch).flat_map(acked).collect();
            assert_eq!(running.commit(ticket, edits, Vec::new()), committed_response(ticket));
        }
    }
    let time = began.elapsed();
    running.stop();
    (batch * batches) as f64 / time.as_secs_f64()
}

/// Returns the events per second when prepared statements write the rows directly.
fn measure_bare_sqlite_throughput(batch: u64, batches: u64, settled: bool) -> f64 {
    let scratch = ScratchDirectory::new();
    fs::create_dir(scratch.path()).unwrap();
    let connection = schema::open(&scratch.database_path()).unwrap();

    let prepare = |statement| connection.prepare(statement).unwrap();
    let mut save = prepare("INSERT INTO event VALUES (?1, ?2, ?3, ?4, ?5, ?6, 0, NULL, ?7)");
    let mut track = prepare(
        "INSERT INTO pending VALUES (?1, ?2, 1, ?3, ?4, 1, ?5, ?6, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL,
                                     NULL, NULL, NULL, NULL, NULL)",
    );
    let mut settle = prepare("DELETE FROM pending WHERE session = ?1 AND sequence = ?2 AND subscription = 1");
    let mut drop = prepare("DELETE FROM event WHERE session = ?1 AND sequence = ?2");

    let transaction = |work: &mut dyn FnMut(i64), ticket| {
        connection.execute_batch("BEGIN IMMEDIATE").unwrap();
        sequences_of_commit(ticket, batch).for_each(|n| work(n as i64));
        connection.execute_batch("COMMIT").unwrap();
    };
    let mut insert = |n: i64| {
        let id = format!("0199-8f2b-7c11-9000-{n:016x}");
        save.execute(params![7, n, id, "at_least_once", 1_790_000_000_000_i64, None::<i64>, POSTED]).unwrap();
        track.execute(params![7, n, id, n - 1, 1_790_000_000_000_i64, None::<i64>]).unwrap();
    };
    let mut delete = |n: i64| {
        settle.execute([7, n]).unwrap();
        drop.execute([7, n]).unwrap();
    };

    let began = Instant::now();
    for ticket in 0..batches {
        transaction(&mut insert, ticket);
        if settled {
            transaction(&mut delete, ticket);
        }
    }
    (batch * batches) as f64 / began.elapsed().as_secs_f64()
}

#[test]
#[ignore = "a measurement"]
fn startup_time_with_a_million_pending_deliveries() {
    let scratch = ScratchDirectory::new();
    fs::create_dir(scratch.path()).unwrap();
    let mut database = Database::new(schema::open(&scratch.database_path()).unwrap(), 2).unwrap();
    for batch in 0..1000 {
        let saved = |n| {
            let session = n % 100;
            let event = EventRow { replayable: true, ..event_row(session, n, &POSTED.as_bytes()[..300]) };
            [Edit::SaveEvent(event), Edit::Track(pending_row(session, n))]
        };
        let edits = sequences_of_commit(batch, 1000).flat_map(saved);
        let edits: Vec<_> = edits.chain((0..100).map(|n| Edit::SaveSession(session_row(n)))).collect();
        database.apply_edits(edits.iter()).unwrap();
    }
    drop(database);
    println!("a file of {} MiB", fs::metadata(scratch.database_path()).unwrap().len() >> 20);
    let began = Instant::now();
    let (store, recovered) = scratch.open();
    println!("opened in {:?}", began.elapsed());
    let mut count = 0;
    store.each_pending(|_| count += 1).unwrap();
    println!("read in {:?}", began.elapsed());
    assert_eq!((recovered.sessions.len(), count), (100, 1_000_000));
}
