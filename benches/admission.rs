//! What does admitting an event cost, compared with parsing it with `simd-json`?
//!
//! The events have about 300 bytes, 2 KiB or 16 KiB. All cases of one size read the same lines and reuse their buffers:
//! - `tape`: the baseline. Builds a `simd-json` tape, which unescapes strings in a scratch copy, and does not read it.
//! - `tape_spans`: also walks the tape to find the spans of the envelope's members and the nesting depth.
//! - `scan`: runs only the relay's strict scanner, which reports the spans of the top-level members.
//! - `parse`: runs the whole admission path, including validation and the fingerprint.
//! - `admit`: also copies the parsed event into a batch.
//!
//! Run with `cargo bench --bench admission`. `thrpt` shows events per second, then bytes per second. Each time is for
//! 256 events. Compare only figures of the same size and the same run.

#![allow(missing_docs, clippy::unwrap_used, reason = "a bench may stop at what cannot happen")]

use std::hint::black_box;

use aep_relay::internals::{Batch, Fingerprinter, Parser, scan_members};
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use simd_json::{Buffers, INPUT_PADDING, Node, Tape};

const LINES: u64 = 256;

/// Builds tool events of about `bytes` each, with prose, code with escapes, paths, numbers and nested objects.
fn tool_event_lines(bytes: usize) -> Vec<Vec<u8>> {
    (0..LINES)
        .map(|seq| {
            let mut line = format!(
                "{{\"aep\":\"0.1\",\"id\":\"01JX9YB4RQ{seq:016}\",\"type\":\"tool.completed\",\
                 \"time\":\"2026-07-03T10:15:{:02}.{:03}Z\",\
                 \"source\":\"aep://host-a/agent/coder/session/s_8f2c\",\"agent\":\"coder\",\"session\":\"s_8f2c\",\
                 \"run\":\"r_0042\",\"seq\":{seq},\"severity\":\"info\",\"capture\":\"full\",\
                 \"data\":{{\"tool\":{{\"name\":\"Bash\"}},\"duration_ms\":{}",
                seq % 60,
                seq % 1000,
                seq * 37,
            );

            for item in 0.. {
                if line.len() + 2 >= bytes {
                    break;
                }
                line += &format!(
                    ",\"part{item}\":{{\"path\":\"src/relay/module_{item}.rs\",\"line\":{},\"ratio\":0.{item}1,\"ok\":true,\
                     \"text\":\"fn part_{item}() -> Result<(), Error> {{\\n    call(\\\"x\\\")?;\\n}}\",\
                     \"note\":\"The part was read, changed in one place and written back without further findings.\"}}",
                    item * 13,
                );
            }

            line += "}}";
            line.into_bytes()
        })
        .collect()
}

/// Copies `line` to `scratch` and appends the padding that `simd-json` requires.
fn copy_with_padding(line: &[u8], scratch: &mut Vec<u8>) {
    scratch.clear();
    scratch.extend_from_slice(line);
    scratch.resize(line.len() + INPUT_PADDING, 0);
}

/// Collects the spans of the top-level members and returns the nesting depth. This approximates the work that a
/// tape-based parser would do before it could validate an event.
fn collect_member_spans(tape: &[Node<'_>], base: usize, found: &mut Vec<(usize, usize)>) -> Option<usize> {
    let Some(Node::Object { len, .. }) = tape.first() else { return None };
    let mut at = 1;
    for _ in 0..*len {
        let Node::String(name) = tape.get(at)? else { return None };
        let (count, span) = match tape.get(at + 1)? {
            Node::String(text) => (1, (text.as_ptr() as usize - base, text.len())),
            Node::Object { count, .. } | Node::Array { count, .. } => (count + 1, (0, 0)),
            Node::Static(_) => (1, (0, 0)),
        };

        let name = (name.as_ptr() as usize - base, name.len());
        if found.iter().step_by(2).any(|seen| *seen == name) {
            return None;
        }
        found.push(name);
        found.push(span);
        at += 1 + count;
    }

    let mut ends = [0_usize; 128];
    let mut depth = 0;
    let mut deepest = 0;
    for (at, node) in tape.iter().enumerate() {
        while depth > 0 && ends[depth - 1] <= at {
            depth -= 1;
        }
        if let Node::Object { count, .. } | Node::Array { count, .. } = node {
            *ends.get_mut(depth)? = at + count + 1;
            depth += 1;
            deepest = deepest.max(depth);
        }
    }
    Some(deepest)
}

fn bench_admission(criterion: &mut Criterion) {
    for bytes in [300, 2 << 10, 16 << 10] {
        let lines = tool_event_lines(bytes);
        let total: usize = lines.iter().map(Vec::len).sum();
        let label = total / lines.len();
        let mut group = criterion.benchmark_group("admission");
        group.throughput(Throughput::ElementsAndBytes { elements: LINES, bytes: total as u64 });

        let mut buffers = Buffers::new(bytes);
        let mut scratch = Vec::new();
        let mut tape = Tape::null();
        group.bench_function(BenchmarkId::new("tape", label), |bencher| {
            bencher.iter(|| {
                for line in &lines {
                    copy_with_padding(line, &mut scratch);
                    let mut filled = std::mem::replace(&mut tape, Tape::null()).reset();
                    simd_json::fill_tape_padded(&mut scratch, line.len(), &mut buffers, &mut filled).unwrap();
                    black_box(&filled);
                    tape = filled.reset();
                }
            });
        });

        let mut found = Vec::new();
        group.bench_function(BenchmarkId::new("tape_spans", label), |bencher| {
            bencher.iter(|| {
                for line in &lines {
                    copy_with_padding(line, &mut scratch);
                    let base = scratch.as_ptr() as usize;
                    let mut filled = std::mem::replace(&mut tape, Tape::null()).reset();
                    simd_json::fill_tape_padded(&mut scratch, line.len(), &mut buffers, &mut filled).unwrap();
                    found.clear();
                    black_box(collect_member_spans(&filled.0, base, &mut found).unwrap());
                    black_box(&found);
                    tape = filled.reset();
                }
            });
        });

        let mut members = Vec::new();
        group.bench_function(BenchmarkId::new("scan", label), |bencher| {
            bencher.iter(|| {
                for line in &lines {
                    members.clear();
                    black_box(scan_members(line, |member| members.push(member)).unwrap());
                    black_box(&members);
                }
            });
        });

        let mut parser = Parser::with_strictness(Fingerprinter::new(), true);
        group.bench_function(BenchmarkId::new("parse", label), |bencher| {
            bencher.iter(|| {
                for line in &lines {
                    black_box(parser.parse(line).unwrap());
                }
            });
        });

        let mut batch = Batch::default();
        group.bench_function(BenchmarkId::new("admit", label), |bencher| {
            bencher.iter(|| {
                batch.clear();
                for line in &lines {
                    batch.push(parser.parse(line).unwrap());
                }
                black_box(&batch);
            });
        });
        group.finish();
    }
}

criterion_group!(benches, bench_admission);
criterion_main!(benches);
