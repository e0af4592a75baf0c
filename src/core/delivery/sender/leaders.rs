//! Decides when to fetch metadata, and which leaders to believe.
//!
//! A broker that is cut off from the controller keeps claiming its partitions. The caller therefore
//! asks another broker after an answer that changed nothing, and the higher leader epoch wins (KIP-320).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::codes::{self, Code, Patience, UNKNOWN_TOPIC_OR_PARTITION};
use super::queues::{NO_EPOCH, NO_LEADER};
use super::{Failure, Next, Sender};

/// How long a batch or a commit waits before the brokers are looked up again.
const STALLED_AFTER: Duration = Duration::from_secs(3);
/// How often that lookup is repeated. A new leader goes unnoticed for up to this long.
const STALLED_INTERVAL: Duration = Duration::from_secs(1);
/// Keeps an answer within the size limit.
pub const TOPICS_PER_REQUEST: usize = 100;

/// The leader and the leader epoch of each partition, or else the topic's error.
pub type TopicLeaders = Result<BTreeMap<i32, (i32, i32)>, Code>;

impl<R: Default> Sender<R> {
    /// Looks up the leaders of a topic's first partitions, so that no record has to wait for that.
    pub fn prepare(&mut self, topic: &str, partitions: i32) {
        if partitions > 0 {
            self.queues.index(topic, partitions - 1);
        }
    }

    /// Looks up a topic again if another client has seen other `leaders`.
    pub fn compare_leaders(&mut self, topic: &str, leaders: &[i32]) {
        let Some(topic) = self.queues.find_topic(topic) else {
            return;
        };
        let mut pairs = self.queues.topics[topic].partitions.iter().zip(leaders);
        if pairs.any(|(index, leader)| self.queues.partitions[*index].leader != *leader) {
            self.queues.stale.insert(topic);
        }
    }

    /// Returns whether the sender needs a connection to this broker.
    pub fn needs(&self, broker: i32) -> bool {
        !self.is_closed && self.queues.is_leader(broker)
    }

    /// Takes note that a connection to this broker has failed.
    pub fn unreachable(&mut self, broker: i32) {
        for index in 0..self.queues.partitions.len() {
            self.doubt_leader(index, broker);
        }
    }

    /// Looks up a partition again if `broker` is its leader. Any epoch is then accepted, because
    /// those of a recreated topic start at 0.
    pub(super) fn doubt_leader(&mut self, index: usize, broker: i32) {
        let partition = &mut self.queues.partitions[index];
        if partition.leader == broker {
            partition.is_leader_doubted = true;
            self.queues.stale.insert(partition.topic);
        }
    }

    /// Takes the leader that a Produce answer names, and returns whether its epoch is new. The lookup
    /// that follows lets the caller connect to it.
    pub(super) fn follow_leader(&mut self, index: usize, (leader, epoch): (i32, i32)) -> bool {
        let partition = &mut self.queues.partitions[index];
        if leader == NO_LEADER || epoch <= partition.leader_epoch {
            return false;
        }
        (partition.leader_epoch, partition.is_leader_doubted) = (epoch, false);
        self.queues.stale.insert(partition.topic);
        self.queues.set_leader(index, leader);
        true
    }

    /// Returns the topics whose metadata is wanted. They stay wanted until [`Sender::looked_up`].
    pub fn next_lookup(&mut self, now: Duration) -> Next<Vec<Arc<str>>> {
        if self.is_closed {
            return Next::Nothing;
        }
        let allowed = self.refreshes.last + self.limits.backoff.after(self.refreshes.fruitless);
        if allowed > now {
            return Next::At(allowed);
        }
        let expiry = self.refreshes.last_of_all + self.limits.metadata_age;
        let oldest = self.queues.oldest_by_leader();
        let stalls = oldest.map(|index| self.stalls_at(index));
        // No batch waits during EndTxn, and only metadata shows that the coordinator has left the cluster.
        let committing = self.transaction.committing();
        let commit_stall = committing.map(|_| self.overdue_at(self.transaction.commit_began));
        let due = stalls.chain(commit_stall).fold(expiry, Duration::min);
        if expiry <= now {
            self.refreshes.last_of_all = now;
            self.queues.stale.extend(0..self.queues.topics.len());
        } else if due <= now {
            self.refreshes.last_of_waiting = now;
            let waiting = self.queues.waiting().chain(committing);
            let topics = Vec::from_iter(waiting.map(|index| self.queues.partitions[index].topic));
            self.queues.stale.extend(topics);
        } else if self.queues.stale.is_empty() {
            return Next::At(due);
        }
        let (stale, first) = (&self.queues.stale, self.refreshes.next_topic);
        let wanted = stale.range(first..).chain(stale.range(..first));
        let mut names = Vec::new();
        for &topic in wanted.take(TOPICS_PER_REQUEST) {
            names.push(self.queues.topics[topic].name.clone());
            self.refreshes.next_topic = topic + 1;
        }
        Next::Now(names)
    }

    fn stalls_at(&self, index: usize) -> Duration {
        let partition = &self.queues.partitions[index];
        if partition.leader == NO_LEADER {
            return Duration::ZERO;
        }
        let expected = (partition.waiting_since + self.limits.linger)
            .max(self.throttled_until(partition.leader));
        self.overdue_at(expected)
    }

    fn overdue_at(&self, expected: Duration) -> Duration {
        (expected + STALLED_AFTER).max(self.refreshes.last_of_waiting + STALLED_INTERVAL)
    }

    /// Applies a Metadata answer, and returns whether a partition has got a new leader.
    pub fn looked_up(&mut self, topics: &[(&str, TopicLeaders)], now: Duration) -> bool {
        let mut is_news = false;
        for (name, leaders) in topics {
            if let Some(topic) = self.queues.find_topic(name) {
                self.queues.stale.remove(&topic);
                is_news |= self.apply_leaders(topic, leaders, now);
            }
        }
        self.refreshes.last = now;
        self.refreshes.fruitless = match is_news {
            true => 0,
            false => self.refreshes.fruitless.saturating_add(1),
        };
        is_news
    }

    fn apply_leaders(&mut self, topic: usize, leaders: &TopicLeaders, now: Duration) -> bool {
        let topic = &mut self.queues.topics[topic];
        // A broker can learn of a new topic late, and an unusual error can pass too.
        let patience = leaders.as_ref().err().map(|code| codes::of_metadata(*code));
        let is_missing = patience == Some(Patience::Limited);
        topic.missing_since = is_missing.then(|| topic.missing_since.unwrap_or(now));
        let is_overdue = |since| now >= since + self.limits.missing_topic;
        let is_gone = topic.missing_since.is_some_and(is_overdue);
        let (mut is_news, mut failures) = (false, Vec::new());
        for index in topic.partitions.clone() {
            let partition = &mut self.queues.partitions[index];
            let error = match leaders.as_ref().map(|found| found.get(&partition.id)) {
                Ok(Some(&(leader, epoch))) => {
                    let is_doubted = std::mem::take(&mut partition.is_leader_doubted);
                    if epoch >= partition.leader_epoch
                        || is_doubted
                        || partition.leader == NO_LEADER
                    {
                        partition.leader_epoch = epoch;
                        is_news |= leader != partition.leader && leader != NO_LEADER;
                        self.queues.set_leader(index, leader);
                    }
                    continue;
                }
                Ok(None) => Some(UNKNOWN_TOPIC_OR_PARTITION),
                Err(&code) => (is_gone || patience == Some(Patience::None)).then_some(code),
            };
            // A batch in flight gets its own answer.
            if let Some(code) = error.filter(|_| partition.is_waiting() && !partition.is_in_flight)
            {
                failures.push((partition.front().seqs[0], index, code));
            }
            partition.leader_epoch = NO_EPOCH;
            self.queues.set_leader(index, NO_LEADER);
        }
        if let Some((_, index, code)) = failures.into_iter().min().filter(|_| !self.is_closed) {
            self.fail(index, Failure::Broker(code));
        }
        is_news
    }
}
