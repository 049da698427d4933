//! Replaces subroutine calls such as `\g<1>` by their groups, as `fancy_regex` does, so that their memory is counted.

use fancy_regex::Expr;

use super::stack::is_group;

/// The library lets a match fail where a group has called itself this often.
const MAX_RECURSIONS: usize = 19;
const MAX_ADDED_PARTS: usize = 8192;
const MAX_DEPTH: usize = 200;

/// Returns the expanded pattern, and the number of parts that it has gained. Calls beyond the limits remain.
pub(super) fn expand(pattern: &Expr) -> (Expr, usize) {
    let mut expansion = Expansion { groups: vec![pattern], enclosing_calls: Vec::new(), added_parts: 0 };
    expansion.find_groups(pattern);

    let mut expanded = pattern.clone();
    expansion.expand_calls(&mut expanded, 0);
    (expanded, expansion.added_parts)
}

struct Expansion<'a> {
    /// The capture groups by their numbers. Number 0 is the whole pattern.
    groups: Vec<&'a Expr>,
    /// The group number of each call that encloses the current part.
    enclosing_calls: Vec<usize>,
    added_parts: usize,
}

impl<'a> Expansion<'a> {
    fn find_groups(&mut self, part: &'a Expr) {
        if is_group(part) {
            self.groups.push(part);
        }
        for child in part.children_iter() {
            self.find_groups(child);
        }
    }

    fn expand_calls(&mut self, part: &mut Expr, depth: usize) {
        let Expr::SubroutineCall(number) = *part else {
            for child in part.children_iter_mut() {
                self.expand_calls(child, depth + 1);
            }
            return;
        };
        let Some(&group) = self.groups.get(number) else { return };

        let recursions = self.enclosing_calls.iter().filter(|&&called| called == number).count();
        if recursions == MAX_RECURSIONS {
            *part = Expr::Empty;
        } else if self.added_parts < MAX_ADDED_PARTS && depth < MAX_DEPTH {
            self.added_parts += count_parts(group);
            part.clone_from(group);

            self.enclosing_calls.push(number);
            self.expand_calls(part, depth + 1);
            self.enclosing_calls.pop();
        }
    }
}

fn count_parts(pattern: &Expr) -> usize {
    1 + pattern.children_iter().map(count_parts).sum::<usize>()
}
