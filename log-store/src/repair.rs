pub mod doctor;
pub mod inspect;
pub mod salvage;
