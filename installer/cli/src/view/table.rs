//! Tables with aligned columns. Cells are never truncated: a narrow terminal drops optional columns, then wraps.

use castrum_engine::text::clean;

use super::Opts;
use super::style::{Text, Tone, paint, width_of};

/// One field of a table.
#[derive(Debug, Clone)]
pub(crate) struct Cell {
    text: String,
    tone: Tone,
}

/// A plain field.
pub(crate) fn cell(text: impl AsRef<str>) -> Cell {
    toned(Tone::Plain, text)
}

/// A field with a tone.
pub(crate) fn toned(tone: Tone, text: impl AsRef<str>) -> Cell {
    let text = clean(text.as_ref());
    Cell { text: if text.is_empty() { "-".to_owned() } else { text }, tone }
}

/// Rows under headings.
#[derive(Debug)]
pub(crate) struct Table {
    heads: Vec<&'static str>,
    rows: Vec<Vec<Cell>>,
    /// Columns that are left out, in this order, where there is no room to read all of them.
    spare: Vec<&'static str>,
}

/// The space between two columns.
const GAP: usize = 2;

impl Table {
    pub(crate) fn new(heads: &[&'static str]) -> Self {
        Self { heads: heads.to_vec(), rows: Vec::new(), spare: Vec::new() }
    }

    /// Names columns that can be left out, the first of them first.
    pub(crate) fn spare(mut self, heads: &[&'static str]) -> Self {
        self.spare = heads.to_vec();
        self
    }

    pub(crate) fn row(&mut self, cells: impl Into<Vec<Cell>>) {
        self.rows.push(cells.into());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn render(&self, opts: &Opts) -> String {
        let natural = self.natural();
        let mut shown: Vec<usize> = (0..self.heads.len()).collect();
        for head in &self.spare {
            if opts.width == 0 || needed_width(&natural, &shown) <= opts.width {
                break;
            }
            shown.retain(|at| self.heads[*at] != *head);
        }
        let widths: Vec<usize> = shown.iter().map(|at| natural[*at]).collect();
        let mut text = Text::default();
        let heads: Vec<Cell> = self.heads.iter().map(|head| toned(Tone::Dim, head)).collect();
        for row in std::iter::once(&heads).chain(&self.rows) {
            let cells: Vec<&Cell> = shown.iter().filter_map(|at| row.get(*at)).collect();
            text.line(&line(&cells, &widths, opts.color));
        }
        text.0
    }

    /// How wide each column would be.
    fn natural(&self) -> Vec<usize> {
        let mut widths: Vec<usize> = self.heads.iter().map(|head| width_of(head)).collect();
        for row in &self.rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = (*width).max(width_of(&cell.text));
            }
        }
        widths
    }
}

/// The width reserved for the last column. It holds messages of any length, which the terminal wraps.
const LAST_COLUMN: usize = 10;

fn needed_width(natural: &[usize], shown: &[usize]) -> usize {
    let Some((last, others)) = shown.split_last() else { return 0 };
    others.iter().map(|at| natural[*at] + GAP).sum::<usize>() + natural[*last].min(LAST_COLUMN)
}

fn line(row: &[&Cell], widths: &[usize], color: bool) -> String {
    let mut out = String::new();
    for (at, (cell, width)) in row.iter().zip(widths).enumerate() {
        out.push_str(&paint(color, cell.tone, &cell.text));
        if at + 1 < row.len() {
            out.push_str(&" ".repeat(width.saturating_sub(width_of(&cell.text)) + GAP));
        }
    }
    out
}
