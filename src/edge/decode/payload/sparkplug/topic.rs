//! Splits a Sparkplug topic, `spBv1.0/GROUP/MESSAGE/NODE[/DEVICE]`, into its parts (Sparkplug 3.0 §4.1). `[pure]`

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Topic<'a> {
    /// Everything in front of the message type. It may start with levels that another broker has added.
    prefix: &'a str,
    /// The message type, such as `NBIRTH` or `DDATA`.
    pub message: &'a str,
    pub node: &'a str,
    /// Empty if the message is about the edge node itself.
    pub device: &'a str,
}

impl<'a> Topic<'a> {
    pub fn parse(topic: &'a str) -> Option<Self> {
        let (front, last) = topic.rsplit_once('/')?;
        let (prefix, level) = front.rsplit_once('/')?;
        if matches!(level, "NBIRTH" | "NDATA" | "NDEATH" | "NCMD") {
            return Some(Self { prefix, message: level, node: last, device: "" });
        }
        let (prefix, message) = prefix.rsplit_once('/')?;
        let is_valid = matches!(message, "DBIRTH" | "DDATA" | "DDEATH" | "DCMD") && !last.is_empty();
        is_valid.then_some(Self { prefix, message, node: level, device: last })
    }

    pub fn group(&self) -> &'a str {
        self.prefix.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the topic on which the edge node receives commands. It also identifies the node.
    pub fn node_commands(&self) -> String {
        format!("{}/NCMD/{}", self.prefix, self.node)
    }
}

/// Returns `true` for the `STATE` topic of a host application, whose payload is JSON or text.
pub fn is_host_state(topic: &str) -> bool {
    topic.rsplit('/').nth(1) == Some("STATE") && Topic::parse(topic).is_none()
}
