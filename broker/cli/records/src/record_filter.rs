//! The flags that select records by their contents.

use alluvium_client::failure::Failure;
use alluvium_formats::records::matcher::Matcher;
use clap::Args;

/// All conditions that are given must hold.
#[derive(Args, Clone, Debug, Default)]
pub struct FilterArgs {
    /// Only records with this key
    #[arg(short, long, value_name = "TEXT", allow_negative_numbers = true)]
    pub key: Option<String>,
    /// Only records with this header, or with this value in it; repeat it to require several
    #[arg(short = 'H', long, value_name = "NAME[=VALUE]")]
    pub header: Vec<String>,
    /// Only records whose JSON value satisfies this, such as 'customer.id = 7 and cents > 4000'; repeat it to require several
    #[arg(long = "where", value_name = "COMPARISON")]
    pub field: Vec<String>,
    /// Only records with this text in the key, the value or a header
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true)]
    pub text: Option<String>,
    /// Distinguish upper and lower case in --key, --header, --where and --text
    #[arg(long)]
    pub match_case: bool,
}

impl FilterArgs {
    /// Without conditions, the matcher `is_empty` and matches every record.
    ///
    /// # Errors
    /// `--where` is not a comparison.
    pub fn matcher(&self) -> Result<Matcher, Failure> {
        let mut matcher = Matcher::new(self.match_case);
        if let Some(key) = &self.key {
            matcher = matcher.with_key(key);
        }
        for header in &self.header {
            matcher = matcher.with_header(header);
        }
        if let Some(text) = &self.text {
            matcher = matcher.with_text(text);
        }

        for field in &self.field {
            matcher = matcher.with_field(field).map_err(|reason| {
                Failure::usage("--where", format!("--where: {reason}"))
                    .hint("--where 'customer.id = 7', in quotes; --text finds any text")
            })?;
        }
        Ok(matcher)
    }
}
