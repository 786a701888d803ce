//! Lets a subcommand's type differ from its flags, where several flags decide one field.

/// Implements `clap::Args` for `$command` through `$arguments`, which derives it and has the method
/// `fn resolve(self, given: &ArgMatches) -> $command`.
macro_rules! resolved_from {
    ($command:ty, $arguments:ty) => {
        impl clap::Args for $command {
            fn augment_args(definition: clap::Command) -> clap::Command {
                <$arguments>::augment_args(definition)
            }

            fn augment_args_for_update(definition: clap::Command) -> clap::Command {
                <$arguments>::augment_args(definition)
            }
        }

        impl clap::FromArgMatches for $command {
            fn from_arg_matches(given: &clap::ArgMatches) -> Result<Self, clap::Error> {
                Ok(<$arguments>::from_arg_matches(given)?.resolve(given))
            }

            fn update_from_arg_matches(&mut self, given: &clap::ArgMatches) -> Result<(), clap::Error> {
                Self::from_arg_matches(given).map(|command| *self = command)
            }
        }
    };
}
pub(super) use resolved_from;
