//! The configuration of a test's worker, as lines of TOML for each section.

/// Declares the sections, in [`Settings`] and as the methods of [`Changes`].
macro_rules! sections {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        #[derive(Debug, Clone, Default)]
        pub struct Settings {
            $($(#[$doc])* pub $name: String,)*
        }

        /// New contents for some sections: `env.configure(set().kafka("delivery = 'exactly_once'"))`.
        #[derive(Default)]
        #[must_use]
        pub struct Changes {
            $($name: Option<String>,)*
        }

        impl Changes {
            $(pub fn $name(self, text: impl Into<String>) -> Self {
                Changes { $name: Some(text.into()), ..self }
            })*

            pub(super) fn apply(self, settings: &mut Settings) {
                $(if let Some(text) = self.$name {
                    settings.$name = text;
                })*
            }
        }
    };
}

sections! {
    /// The connection string itself.
    url,
    postgres,
    /// The line of `[postgres]` that [`Changes::without_updates`] writes.
    updates,
    kafka,
    properties,
    witness,
    worker,
    observe,
    /// Whole `[[outbox]]` tables; empty means the order outbox with the test's topic.
    outbox,
}

impl Changes {
    /// Declares that every INSERT has its final values, whatever else `[postgres]` has.
    pub fn without_updates(self) -> Self {
        self.updates("updates = false")
    }
}

pub fn set() -> Changes {
    Changes::default()
}
