pub(crate) mod background;
pub mod flusher;
pub(crate) mod lane;
pub(crate) mod space;
