//! Simulates a graceful shutdown during commands and evictions.

use super::{World, discard_unread_messages};
use crate::protocol::simulation::machine::drain::ShutdownStage;

impl World {
    /// Runs random steps in which no client disconnects or slows down.
    pub(in crate::relay::simulation) fn run_without_failures(&mut self, steps: usize) {
        for _ in 0..steps {
            self.step += 1;
            match self.random.number_below(12) {
                0 => self.post_random_events(),
                1..=3 => self.publish_over_websocket(),
                4 if self.websocket_clients().len() < 5 => self.connect_websocket(),
                5..=6 => self.send_random_command(),
                _ => {
                    let core = self.random_core();
                    self.machine.run_iteration(core, &mut self.random);
                }
            }
            self.read_client_sockets();
        }
    }

    /// Lets the relays become idle, then sends commands that no core has read yet.
    pub(in crate::relay::simulation) fn send_commands_when_idle(&mut self) {
        self.run_until_idle();
        self.step += 1;
        for _ in 0..4 {
            self.send_random_command();
        }
    }

    /// Drains the cores, which begin at different times, and asserts that every POST is answered.
    pub(in crate::relay::simulation) fn shut_down_and_check_responses(&mut self) {
        let Self { machine, random, clients, sent, posts, .. } = self;
        machine.finish_and_forbid_migrations();
        // A shutdown owes no answer to a request that it has not read, as on a connection that was kept alive.
        for post in posts {
            if machine.socket(post.at).is_some_and(|socket| !socket.requests.is_empty()) {
                machine.deliver_next_input(machine.current_conn_location(post.at));
            }
        }

        machine.run_until_shut_down(random, |machine, random, core| {
            if machine.cores[core].shutdown_stage() == ShutdownStage::Serve && random.is_true_with_odds(1, 3) {
                for client in clients.iter() {
                    if machine.current_conn_location(client.at).core == core {
                        discard_unread_messages(client, machine, sent);
                    }
                }
                machine.begin_drain(core);
            }
        });

        for client in &mut self.clients {
            if let Some(socket) = self.machine.socket(client.at) {
                while !socket.flush() {}
                let bytes = std::mem::take(&mut socket.received);
                client.receive(&bytes, self.step, &self.sent);
            }
        }

        self.receive_responses();
        assert!(self.posts.is_empty(), "a POST was not answered");
    }
}
