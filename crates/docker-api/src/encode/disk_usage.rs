//! Pure. The response of `/system/df`.

use serde_json::{Map, Value, json};

/// The objects of one type.
pub struct Usage {
    /// The value of the parameter `type`.
    kind: &'static str,
    /// The fields with the list, and with the summary.
    fields: (&'static str, &'static str),
    items: Vec<Value>,
    active: usize,
    total_bytes: u64,
    reclaimable_bytes: u64,
}

/// An unknown size is -1, and counts as nothing.
fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

impl Usage {
    /// `measure` tells whether an item is in use, and its size.
    fn new(
        kind: &'static str,
        fields: (&'static str, &'static str),
        items: Vec<Value>,
        measure: impl Fn(&Value) -> (bool, u64),
    ) -> Self {
        let (mut active, mut total_bytes, mut reclaimable_bytes) = (0, 0, 0);
        for (is_active, bytes) in items.iter().map(measure) {
            active += usize::from(is_active);
            total_bytes += bytes;
            reclaimable_bytes += if is_active { 0 } else { bytes };
        }
        Self { kind, fields, items, active, total_bytes, reclaimable_bytes }
    }

    /// `layer_bytes` counts each layer once. Only the layers that an image does not share are reclaimable.
    pub fn of_images(items: Vec<Value>, layer_bytes: u64) -> Self {
        let measure = |item: &Value| {
            (number(&item["Containers"]) > 0, number(&item["Size"]).saturating_sub(number(&item["SharedSize"])))
        };
        Self { total_bytes: layer_bytes, ..Self::new("image", ("Images", "ImageUsage"), items, measure) }
    }

    pub fn of_containers(items: Vec<Value>) -> Self {
        Self::new("container", ("Containers", "ContainerUsage"), items, |item| {
            (matches!(item["State"].as_str(), Some("running" | "paused" | "restarting")), number(&item["SizeRw"]))
        })
    }

    pub fn of_volumes(items: Vec<Value>) -> Self {
        Self::new("volume", ("Volumes", "VolumeUsage"), items, |item| {
            (number(&item["UsageData"]["RefCount"]) > 0, number(&item["UsageData"]["Size"]))
        })
    }

    pub fn of_build_cache(items: Vec<Value>) -> Self {
        Self::new("build-cache", ("BuildCache", "BuildCacheUsage"), items, |item| {
            (item["InUse"] == true, number(&item["Size"]))
        })
    }
}

/// The parts of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Lists,
    ListsAndSummaries,
    /// The lists are in the summaries.
    Verbose,
}

/// `kinds` are the requested types; none means all.
pub fn document(all: [Usage; 4], kinds: &[String], form: Form) -> Map<String, Value> {
    let mut document = Map::new();
    for Usage { kind, fields: (list, summary), items, active, total_bytes, reclaimable_bytes } in all {
        let is_requested = kinds.is_empty() || kinds.iter().any(|requested| requested == kind);
        let total = match kind {
            "image" if is_requested => Some("LayersSize"),
            "build-cache" => Some("BuilderSize"),
            _ => None,
        };
        document.extend(total.filter(|_| form != Form::Verbose).map(|field| (field.to_owned(), total_bytes.into())));
        if !is_requested {
            continue;
        }
        let mut usage = json!({
            "ActiveCount": active, "TotalCount": items.len(), "TotalSize": total_bytes, "Reclaimable": reclaimable_bytes,
        });
        if form == Form::Verbose {
            usage["Items"] = items.into();
        } else {
            document.insert(list.to_owned(), items.into());
        }
        if form != Form::Lists {
            document.insert(summary.to_owned(), usage);
        }
    }
    document
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(kinds: &[&str], form: Form) -> Value {
        let images = [(1, 70, 50), (0, 60, 50)];
        let images =
            images.map(|(users, size, shared)| json!({"Containers": users, "Size": size, "SharedSize": shared}));
        let volumes =
            [(0, 5), (0, -1), (2, 7)].map(|(users, size)| json!({"UsageData": {"RefCount": users, "Size": size}}));
        let all = [
            Usage::of_images(images.into(), 80),
            Usage::of_containers(vec![
                json!({"State": "paused", "SizeRw": 1}),
                json!({"State": "exited", "SizeRw": 2}),
            ]),
            Usage::of_volumes(volumes.into()),
            Usage::of_build_cache(vec![json!({"InUse": false, "Size": 9})]),
        ];
        document(all, &kinds.iter().map(|kind| (*kind).to_owned()).collect::<Vec<_>>(), form).into()
    }

    #[test]
    fn summaries_count_what_a_prune_would_free() {
        let found = sample(&[], Form::ListsAndSummaries);
        for (field, [active, count, size, reclaimable]) in [
            ("ImageUsage", [1, 2, 80, 10]),
            ("ContainerUsage", [1, 2, 3, 2]),
            ("VolumeUsage", [1, 3, 12, 5]),
            ("BuildCacheUsage", [0, 1, 9, 9]),
        ] {
            let expected =
                json!({"ActiveCount": active, "TotalCount": count, "TotalSize": size, "Reclaimable": reclaimable});
            assert_eq!(found[field], expected, "{field}");
        }
    }

    #[test]
    fn each_form_has_its_fields() {
        let fields = |form| {
            let mut fields: Vec<String> = sample(&["image"], form).as_object().unwrap().keys().cloned().collect();
            fields.sort();
            fields
        };
        assert_eq!(fields(Form::Lists), ["BuilderSize", "Images", "LayersSize"]);
        assert_eq!(fields(Form::ListsAndSummaries), ["BuilderSize", "ImageUsage", "Images", "LayersSize"]);
        assert_eq!(fields(Form::Verbose), ["ImageUsage"]);
        assert_eq!(sample(&[], Form::Verbose)["ImageUsage"]["Items"], sample(&[], Form::Lists)["Images"]);
    }
}
