//! "Did you mean": the word that somebody who wrote another one may have had in mind.

use super::fields;

/// A hint that says where the key `written` would have a meaning.
pub(crate) fn belongs_elsewhere(written: &str) -> Option<String> {
    let places: Vec<String> = fields::all()
        .into_iter()
        .filter(|(_, field)| field.key == written)
        .filter_map(|(path, _)| path.rsplit_once('.').map(|(parent, _)| format!("`{parent}`")))
        .collect();
    (!places.is_empty()).then(|| format!("`{written}` belongs in {}", places.join(" or ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_of_another_place_is_recognised() {
        assert_eq!(belongs_elsewhere("cpus").as_deref(), Some("`cpus` belongs in `groups.NAME.size`"));
        assert_eq!(belongs_elsewhere("nothing"), None);
    }
}
