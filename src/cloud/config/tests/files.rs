//! Checks the messages about the files that keys name.

use super::cloud;

#[test]
fn directory_in_place_of_a_file_is_rejected() {
    let errors = cloud("[control]\npolicy = \"/\"").unwrap_err().messages();
    assert_eq!(errors, ["cloud.toml:2:10: control.policy: / is a directory; name a file that this process can read"]);
}
