//! What does it cost to retain an event? Measures admission into a full session, where each event evicts another, both
//! in and out of order. Also measures taking segments from the pool and returning them. Replays are measured on a running
//! relay, by `perf/compare buffer-costs`.

use std::hint::black_box;

use aep_relay::internals::{
    Directory, NewEvent, Outline, PoolBudget, Position, SegmentClass, SegmentPool, SessionBuffer,
};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};

const EVENTS_MAX: usize = 10_000;
const RAW: [u8; 300] = [b'x'; 300];

fn new_segment_pool() -> SegmentPool {
    SegmentPool::new(PoolBudget::new(1 << 30))
}

/// Builds an event whose `seq` is `number`. A nonzero `scatter` adds a pseudorandom offset below it, to reorder events.
fn numbered_event(number: u64, scatter: u64) -> NewEvent<'static> {
    let mixed = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let seq = number + if scatter == 0 { 0 } else { mixed % scatter };
    let fingerprint = u128::from(mixed) << 64 | u128::from(mixed.swap_bytes());
    NewEvent {
        raw: &RAW,
        position: Some(Position { epoch: 0, seq }),
        fingerprint,
        arrival: number,
        outline: Outline::NONE,
    }
}

fn bench_admit(c: &mut Criterion) {
    let mut group = c.benchmark_group("admit");
    group.throughput(Throughput::Elements(1));

    for (name, scatter) in [("in_order", 0), ("out_of_order", 5000)] {
        group.bench_function(name, |b| {
            let mut pool = new_segment_pool();
            let mut buffer = SessionBuffer::default();
            let mut number = 0;
            b.iter(|| {
                number += 1;
                black_box(buffer.admit(&mut pool, &numbered_event(number, scatter), EVENTS_MAX))
            });
        });
    }

    group.bench_function("duplicate", |b| {
        let mut pool = new_segment_pool();
        let mut buffer = SessionBuffer::default();
        let mut arrival = 0;
        b.iter(|| {
            arrival += 1;
            let copy = NewEvent { arrival, ..numbered_event(arrival % 1000, 0) };
            black_box(buffer.admit(&mut pool, &copy, EVENTS_MAX))
        });
    });

    group.bench_function("directory_500_sessions", |b| {
        let names: Vec<String> = (0..500).map(|number| format!("session-{number}")).collect();
        let mut directory = Directory::new(new_segment_pool(), 1000, 1);
        let mut number = 0;
        b.iter(|| {
            number += 1;
            let name = &names[number as usize * 7 % names.len()];
            black_box(directory.write(name, &numbered_event(number, 0), number))
        });
    });

    group.finish();
}

fn bench_pool_churn(c: &mut Criterion) {
    let mut group = c.benchmark_group("pool");
    for class in SegmentClass::ALL {
        group.bench_function(format!("churn_{}_kib", class.bytes() >> 10), |b| {
            let mut pool = new_segment_pool();
            let mut lent: Vec<_> = (0..100).map(|_| pool.take(class).ok()).collect();
            let mut at = 0;
            b.iter(|| {
                at = (at + 37) % lent.len();
                if let Some(segment) = lent[at].take() {
                    pool.put(segment);
                }
                lent[at] = pool.take(class).ok();
            });
        });
    }
    group.finish();
}

criterion_group!(benches, bench_admit, bench_pool_churn);
criterion_main!(benches);
