//! Signing profiles, signing on push, and gates that demand a signature.
