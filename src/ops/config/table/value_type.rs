//! The types of settings' values. A type decides how a flag takes its value, and how the help names that value.

use crate::base::listen_address::UNIX;

/// What a setting's value is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueType {
    /// On or off. The flag alone means on.
    Switch,
    Count,
    Port,
    Bytes,
    BytesPerSecond,
    Seconds,
    /// An address to listen on.
    Address,
    UnixSocket,
    Path,
    Url,
    UrlList,
    OriginList,
    HostList,
    NetworkList,
    /// Any other text. Holds the value's name in the help.
    Text(&'static str),
}

impl ValueType {
    /// Returns the value's name in the help.
    pub(crate) const fn placeholder(self) -> &'static str {
        match self {
            Self::Switch => "ON|OFF",
            Self::Count => "COUNT",
            Self::Port => "PORT",
            Self::Bytes | Self::BytesPerSecond => "BYTES",
            Self::Seconds => "SECONDS",
            Self::Address => "ADDRESS",
            Self::UnixSocket => UNIX,
            Self::Path => "PATH",
            Self::Url | Self::UrlList => "URL",
            Self::OriginList => "ORIGINS",
            Self::HostList => "HOSTS",
            Self::NetworkList => "NETWORKS",
            Self::Text(placeholder) => placeholder,
        }
    }

    /// Returns whether the value is a number, with or without a unit.
    pub(crate) const fn is_number(self) -> bool {
        matches!(self, Self::Count | Self::Port | Self::Bytes | Self::BytesPerSecond | Self::Seconds)
    }

    /// Returns whether the value is a comma-separated list, which the configuration file may give as an array.
    pub(crate) const fn is_list(self) -> bool {
        matches!(self, Self::UrlList | Self::OriginList | Self::HostList | Self::NetworkList)
    }
}
