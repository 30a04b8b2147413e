//! Borderless tables. If one is too wide, optional columns are dropped, and the terminal wraps the rest.
//!
//! `comfy-table` aligns the plain text. Colour is added afterwards, because its own styling would require `crossterm`.

use castrum_state::text::clean;
use comfy_table::{ColumnConstraint, presets};

use super::Opts;
use super::style::{Tone, paint};

#[derive(Debug, Clone)]
pub(crate) struct Cell {
    text: String,
    tone: Tone,
}

pub(crate) fn cell(text: impl AsRef<str>) -> Cell {
    toned(Tone::Plain, text)
}

/// Creates a cell in the colour of `tone`. The text is sanitized, and empty text becomes `-`.
pub(crate) fn toned(tone: Tone, text: impl AsRef<str>) -> Cell {
    let text = clean(text.as_ref());
    Cell { text: if text.is_empty() { "-".to_owned() } else { text }, tone }
}

/// A table with a header row.
#[derive(Debug)]
pub(crate) struct Table {
    heads: Vec<&'static str>,
    rows: Vec<Vec<Cell>>,
    /// The columns to drop, in this order, if the terminal is too narrow.
    optional_columns: Vec<&'static str>,
}

/// The space between two columns.
const GAP: u16 = 2;

impl Table {
    pub(crate) fn new(heads: &[&'static str]) -> Self {
        Self { heads: heads.to_vec(), rows: Vec::new(), optional_columns: Vec::new() }
    }

    /// Sets the columns that may be dropped, in the order of dropping.
    pub(crate) fn optional_columns(mut self, heads: &[&'static str]) -> Self {
        self.optional_columns = heads.to_vec();
        self
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = Cell>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Renders the table, or the line `placeholder` if the table has no rows.
    pub(crate) fn render_or(&self, placeholder: &str, opts: &Opts) -> String {
        if self.rows.is_empty() { format!("{placeholder}\n") } else { self.render(opts) }
    }

    pub(crate) fn render(&self, opts: &Opts) -> String {
        let header: Vec<Cell> = self.heads.iter().map(|head| toned(Tone::Dim, head)).collect();
        let rows = || std::iter::once(&header).chain(&self.rows);
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING).add_rows(rows().map(|row| row.iter().map(|cell| &cell.text)));

        let widths = table.column_max_content_widths();
        let mut shown: Vec<usize> = (0..self.heads.len()).collect();
        for head in &self.optional_columns {
            if opts.width > 0 && needed_width(&widths, &shown) > opts.width {
                shown.retain(|at| self.heads[*at] != *head);
            }
        }
        for column in table.column_iter_mut() {
            column.set_padding((0, GAP));
            if !shown.contains(&column.index) {
                column.set_constraint(ColumnConstraint::Hidden);
            }
        }

        let mut out = String::new();
        for (line, row) in table.lines().zip(rows()) {
            // Copy the line cell by cell to colour each one. This drops the padding after the last cell.
            let mut rest = line.as_str();
            for cell in shown.iter().filter_map(|at| row.get(*at)) {
                let (padding, after) = rest.split_once(&cell.text).unwrap_or_default();
                out.push_str(padding);
                out.push_str(&paint(opts.color, cell.tone, &cell.text));
                rest = after;
            }
            out.push('\n');
        }
        out
    }
}

/// When deciding whether a table fits, the last column counts as at most this wide, because it can wrap.
const LAST_COLUMN: u16 = 10;

fn needed_width(widths: &[u16], shown: &[usize]) -> usize {
    let Some((last, others)) = shown.split_last() else { return 0 };
    others.iter().map(|at| widths[*at] + GAP).chain([widths[*last].min(LAST_COLUMN)]).map(usize::from).sum()
}
