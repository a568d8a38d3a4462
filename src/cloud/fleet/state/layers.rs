//! Decides whether a gateway may run a stack of documents, and when its stack must follow its groups and labels. [pure]

use std::collections::BTreeMap;

use super::rollout::{BATCH_MAX, EventKind, GatewayName, RolloutId, Stack, TargetDigest};
use super::{ControlState, artifact};
use tidegate_config::layers::{LAYERS_MAX, Labels, Layer};

/// What the leader must do about the documents or models of a gateway that is in no rollout.
#[derive(Debug, PartialEq, Eq)]
pub enum LayerChange {
    /// Enroll it in this rollout, after storing these labels if there are any.
    Join(RolloutId, Option<Labels>),
    /// It has left a group, or a label has changed.
    Assign(Stack),
}

impl ControlState {
    /// Returns `stack` with the current labels of `gateway` that its documents use. The error says which document the
    /// gateway would reject.
    pub fn resolve(&self, gateway_name: &GatewayName, mut stack: Stack) -> Result<Stack, String> {
        let layers: Vec<Layer> = stack.layers().iter().map(|(layer, _)| layer.clone()).collect();
        if layers.len() > LAYERS_MAX {
            return Err(format!("it would have more than {LAYERS_MAX} layers; put it into fewer groups"));
        }
        let none = Labels::new();
        let labels = self.members.get(gateway_name).map_or(&none, |gateway| &gateway.profile.labels);
        let mut used = Labels::new();
        for (layer, document) in stack.layers() {
            // Right after a start, the document may not have been read yet.
            let Some(known) = self.documents.get(artifact(*document)) else { return Ok(stack) };
            let about = |why| format!("the {layer} layer, version {}, {why}", known.version);
            known.scope.check(gateway_name.as_str(), &layers, labels).map_err(|error| about(error.to_string()))?;
            let is_used = |(name, _): &(&String, &String)| known.scope.variables.contains_key(*name);
            used.extend(labels.iter().filter(is_used).map(|(name, value)| (name.clone(), value.clone())));
        }
        stack.labels = used;
        Ok(stack)
    }

    /// Returns the stack that a rollout of `document` in `layer` gives to `gateway`, and whether its labels must be
    /// appended to the log first.
    pub fn stack_after(
        &self,
        gateway: &GatewayName,
        layer: Option<&Layer>,
        document: Option<TargetDigest>,
    ) -> Result<(Stack, bool), String> {
        let logged = self.rollouts.next_stack(gateway, layer, document);
        let stack = self.resolve(gateway, logged.clone())?;
        let has_new_labels = stack != logged;
        Ok((stack, has_new_labels))
    }

    /// Returns the next step that brings `gateway` in line with its groups and labels, or why there is none.
    pub fn layer_change(&self, gateway: &GatewayName) -> Result<Option<LayerChange>, String> {
        if self.rollouts.rollout_of(gateway).is_some() {
            return Ok(None);
        }
        let groups = self.members.groups(gateway);
        let assigned = self.rollouts.assignment(gateway).map(|assigned| assigned.stack).unwrap_or_default();
        let own = self.resolve(gateway, assigned.clone().within(groups));
        // The layer of a former group goes first, because it may conflict with that of the new one.
        let has_left = own.as_ref().is_ok_and(|own| own.layers() != assigned.layers());
        if let Some(id) = self.rollouts.to_join(gateway, groups).filter(|_| !has_left) {
            let of_document = self.rollouts.created(id).filter(|spec| spec.model.is_none());
            let after = of_document.map(|spec| self.stack_after(gateway, spec.layer, spec.target)).transpose()?;
            let labels = after.and_then(|(stack, is_new)| is_new.then_some(stack.labels));
            return Ok(Some(LayerChange::Join(id.clone(), labels)));
        }
        Ok(Some(own?).filter(|own| *own != assigned).map(LayerChange::Assign))
    }
}

/// Returns the events that store the labels of these gateways.
pub fn labeled(gateways: impl IntoIterator<Item = (GatewayName, Labels)>) -> Vec<EventKind> {
    let mut alike = BTreeMap::<Labels, Vec<GatewayName>>::new();
    for (gateway, labels) in gateways {
        alike.entry(labels).or_default().push(gateway);
    }
    let batches =
        alike.iter().flat_map(|(labels, gateways)| gateways.chunks(BATCH_MAX).map(move |gateways| (labels, gateways)));
    batches
        .map(|(labels, gateways)| EventKind::Labeled { gateways: gateways.to_vec(), labels: labels.clone() })
        .collect()
}
