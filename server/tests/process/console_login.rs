//! The login to the console at an OpenID provider.
