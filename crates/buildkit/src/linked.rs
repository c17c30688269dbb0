//! Pure. Lets a build result be used as a named context of another build, as with `target:` in bake files. The client
//! receives an LLB definition for the result and sends it back with the other build's request.

use std::collections::BTreeMap;

use bollard_buildkit_proto::pb::{Definition, Input, Op, OpMetadata, SourceOp, op};
use prost::Message as _;
use stack_oci::Digest;

/// The scheme of these sources.
const SCHEME: &str = "docker-image://";

/// Builds an LLB definition for the named image, consisting of a source operation and an operation that references it.
pub fn definition(name: &str) -> Definition {
    let source = SourceOp { identifier: format!("{SCHEME}{name}"), ..SourceOp::default() };
    let source = Op { op: Some(op::Op::Source(source)), ..Op::default() }.encode_to_vec();
    let digest = Digest::of(&source).to_string();
    // Clients treat a definition without metadata as empty.
    let metadata = BTreeMap::from([(digest.clone(), OpMetadata::default())]);
    let input = Input { digest, index: 0 };
    let end = Op { inputs: vec![input], ..Op::default() }.encode_to_vec();
    Definition { def: vec![source, end], metadata, ..Definition::default() }
}

/// Extracts the image name from such a definition. `None` for definitions from other frontends.
pub fn name(definition: &Definition) -> Option<String> {
    let mut sources = definition.def.iter().filter_map(|bytes| match Op::decode(bytes.as_slice()).ok()?.op? {
        op::Op::Source(source) => Some(source.identifier),
        _ => Some(String::new()),
    });
    let first = sources.next()?;
    let name = first.strip_prefix(SCHEME)?.to_owned();
    sources.next().is_none().then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definition_name_round_trips() {
        let mut made = definition("stack.invalid/result@sha256:0");
        assert_eq!(name(&made).as_deref(), Some("stack.invalid/result@sha256:0"));
        let other = Op { op: Some(op::Op::File(bollard_buildkit_proto::pb::FileOp::default())), ..Op::default() };
        made.def.push(other.encode_to_vec());
        assert_eq!(name(&made), None, "a definition with other operations");
    }
}
