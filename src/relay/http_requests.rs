//! Starts the work for an HTTP request that has passed the checks of its cell and its grants, by endpoint.

use crate::engine::service::{ConnId, Post, Verdict};
use crate::protocol::Request;
use crate::protocol::principal::Principal;
use crate::protocol::shares::ACTIVITY;
use crate::protocol::transport_binding::Binding;
use crate::relay::cell_access::check_http_read;
use crate::relay::endpoints::ActivityEndpoint;
use crate::relay::frames::discovery;
use crate::relay::history::HistoryRequest;
use crate::relay::mail::RelayMail;
use crate::relay::stream_params::SubscriptionLimits;
use crate::relay::websocket::roster::ListRequest;
use crate::relay::{Relay, endpoints, erase, history, viewers};
use crate::wire::http1::chunk::StreamFraming;
use crate::wire::http1::response_value::json_response;

impl Relay {
    /// Handles a request. Without a principal, the client has full access.
    pub(super) fn serve_http_request(
        &mut self,
        out: &mut dyn Post<RelayMail>,
        conn: ConnId,
        endpoint: ActivityEndpoint,
        request: &Request<'_>,
        principal: Option<&Principal>,
    ) -> Verdict {
        match endpoint {
            ActivityEndpoint::Discovery => {
                let document = discovery::discovery_document(self.store().advertisement(&self.shared.limits));
                let granted = principal.map(|principal| endpoints::granted_commands_header(request, principal));
                Verdict::Respond(json_response(200, granted.into_iter().collect(), document.into_bytes()))
            }
            ActivityEndpoint::Publish => {
                let home = self.ingest.take_publisher_home_core(conn);
                if self.affinity.move_to_owner_core(out.outbox(), conn, home, None) {
                    return Verdict::Defer;
                }
                self.commands.on_request(out.out(), conn, request.is_foreign);
                if self.shared.cell.is_some() && history::is_for_copy(request.target) && !request.is_foreign {
                    self.commands.expect_copied_commands(conn);
                }
                out.outbox().count_body_as_waiting(conn, ACTIVITY.group);
                endpoints::check_publish_request(&self.metrics, self.shared.limits.body_bytes_max, request.head)
            }
            // The response begins once the owners have registered the subscription.
            ActivityEndpoint::Stream => {
                let (shared, consumers, now) = (&self.shared, self.fanout.consumers(), out.out().now());
                let spec = endpoints::build_subscription(shared, consumers, conn, now, request, principal);
                match spec.and_then(|spec| {
                    check_http_read(shared, request, &spec.filter, Some(&spec.from), principal).map(|()| spec)
                }) {
                    Ok(spec) => {
                        if self.affinity.move_subscriber(out.outbox(), &self.shared, &self.clients, conn, &spec, None) {
                            return Verdict::Defer;
                        }

                        self.affinity.count_subscriber_on_this_core(conn);
                        self.fanout
                            .add_consumer(conn, Binding::Stream(StreamFraming::for_version(request.head.version)));
                        self.subscribe(out.outbox(), conn, spec);
                        Verdict::Later
                    }
                    Err(response) => Verdict::Respond(response),
                }
            }
            ActivityEndpoint::Socket => self.accept_websocket(out, conn, request),
            // The response is sent once every core has listed its connections.
            ActivityEndpoint::Connections => {
                self.lists.queue_request(conn, ListRequest::Connections, None);
                Verdict::Later
            }
            ActivityEndpoint::Viewers => {
                let (counts, is_in_cluster) = (&self.shared.counts.viewers, self.cluster.is_some());
                Verdict::Respond(viewers::viewers_response(counts, request.target, principal, is_in_cluster))
            }
            ActivityEndpoint::Erase => {
                match self.erasures.begin(out.out(), &self.shared, self.owner.store(), conn, request.target, principal)
                {
                    Ok(mail) => {
                        self.sent.push_back(mail);
                        Verdict::Later
                    }
                    Err(response) => Verdict::Respond(response),
                }
            }
            ActivityEndpoint::History | ActivityEndpoint::Questions => {
                let limits = SubscriptionLimits::from_limits(&self.shared.limits);
                let (shared, target) = (&self.shared, request.target);
                let check = |read: HistoryRequest| {
                    check_http_read(shared, request, read.filter(), None, principal)
                        .map(|()| read.within_cell(shared.cell.as_ref(), target))
                };
                let parsed = match endpoint {
                    ActivityEndpoint::History if erase::asks_for_erasable_names(target) => {
                        self.erasures.parse_listing(shared, self.owner.store(), target, principal)
                    }
                    ActivityEndpoint::History => {
                        HistoryRequest::parse(target, limits, principal, shared.cell.is_some()).and_then(check)
                    }
                    _ => {
                        HistoryRequest::parse_questions_query(target, limits, principal, shared.control).and_then(check)
                    }
                };
                match parsed {
                    Ok(request) => {
                        self.request_history(conn, request);
                        Verdict::Later
                    }
                    Err(response) => Verdict::Respond(response),
                }
            }
        }
    }

    fn accept_websocket(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId, request: &Request<'_>) -> Verdict {
        if let Err(response) = self.store().check_available() {
            return Verdict::Respond(response);
        }

        match endpoints::upgrade_to_websocket(&self.websocket_rules, request) {
            Ok(upgrade) => {
                self.clients.add(conn, out.out().time_of_day());
                let hello_due = out.out().now().after(self.shared.limits.hello_time);
                out.outbox().arm(conn, hello_due);
                Verdict::Upgrade(upgrade)
            }
            Err(response) => Verdict::Respond(response),
        }
    }
}
