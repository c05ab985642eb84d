//! Signing profiles, signing on push, and gates that demand a signature.

mod cached;
mod following;
mod formats;
mod gate;
mod main_job;
mod profiles;
mod publishing;
mod pushes;
mod settings;
