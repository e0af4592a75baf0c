//! Notices the incidents at which a loss is most likely, so that verification follows sooner: a new
//! session, a Kafka outage and a change of leaders.

use super::observe::status::SharedStatus;
use crate::kafka::Leaders;

/// Counts incidents in the shared status. It outlasts a session, because leaders can change between two.
pub(super) struct IncidentWatch {
    status: SharedStatus,
    leaders: Leaders,
}

impl IncidentWatch {
    pub(super) fn new(status: SharedStatus) -> Self {
        IncidentWatch {
            status,
            leaders: Leaders::new(),
        }
    }

    pub(super) fn count(&self) {
        self.status.lock().incidents += 1;
    }

    /// Counts an incident if a partition has another leader than when it was last seen.
    pub(super) fn observe_leaders(&mut self, topics: &Leaders) {
        for (topic, now) in topics {
            if self.leaders.get(topic) != Some(now)
                && let Some(before) = self.leaders.insert(topic.clone(), now.clone())
                && before.iter().zip(now).any(|(before, now)| before != now)
            {
                self.count();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_leader_is_an_incident_but_a_new_topic_or_partition_is_not() {
        let mut watch = IncidentWatch::new(SharedStatus::default());
        let mut observe = |topic: &str, leaders: &[i32]| {
            watch.observe_leaders(&Leaders::from([(topic.to_owned(), leaders.to_vec())]));
            watch.status.lock().incidents
        };
        assert_eq!(observe("a", &[1]), 0);
        assert_eq!(observe("a", &[1, 2]), 0);
        assert_eq!(observe("b", &[3]), 0);
        assert_eq!(observe("a", &[1, 3]), 1);
        assert_eq!(observe("a", &[1, 3]), 1);
        assert_eq!(observe("b", &[-1]), 2);
    }
}
