//! Replaces subroutine calls such as `\g<1>` by their groups, as `fancy_regex` does, so that their memory can be counted.

use fancy_regex::Expr;

use super::stack::is_group;

/// The library lets a match fail where a group has called itself this often.
const RECURSIONS: usize = 19;
const MAX_ADDED_PARTS: usize = 8192;
const MAX_DEPTH: usize = 200;

/// Returns the pattern and the number of parts that it gained. Calls beyond the limits remain.
pub(super) fn expand(pattern: &Expr) -> (Expr, usize) {
    let mut expansion = Expansion { groups: vec![pattern], open: Vec::new(), added: 0 };
    expansion.find_groups(pattern);
    let mut expanded = pattern.clone();
    expansion.visit(&mut expanded, 0);
    (expanded, expansion.added)
}

struct Expansion<'a> {
    /// By number. 0 is the whole pattern.
    groups: Vec<&'a Expr>,
    /// The calls that enclose the current part.
    open: Vec<usize>,
    added: usize,
}

impl<'a> Expansion<'a> {
    fn find_groups(&mut self, part: &'a Expr) {
        self.groups.extend(is_group(part).then_some(part));
        for child in part.children_iter() {
            self.find_groups(child);
        }
    }

    fn visit(&mut self, part: &mut Expr, depth: usize) {
        let Expr::SubroutineCall(number) = *part else {
            for child in part.children_iter_mut() {
                self.visit(child, depth + 1);
            }
            return;
        };
        let Some(&group) = self.groups.get(number) else { return };
        if self.open.iter().filter(|it| **it == number).count() == RECURSIONS {
            *part = Expr::Empty;
        } else if self.added < MAX_ADDED_PARTS && depth < MAX_DEPTH {
            self.added += parts(group);
            part.clone_from(group);
            self.open.push(number);
            self.visit(part, depth + 1);
            self.open.pop();
        }
    }
}

fn parts(pattern: &Expr) -> usize {
    1 + pattern.children_iter().map(parts).sum::<usize>()
}
