# cargo run --package tidegate-policies -- scripts/checks/policies, or: opa test scripts/checks/policies

package tidegate.manifests_test

good := {
	"kind": "DaemonSet",
	"spec": {"template": {"spec": {
		"automountServiceAccountToken": false,
		"enableServiceLinks": false,
		"securityContext": {"runAsNonRoot": true, "runAsUser": 10001, "seccompProfile": {"type": "RuntimeDefault"}},
		"containers": [{
			"name": "edge",
			"image": "registry.example:5000/tidegate:0.1.0",
			"livenessProbe": {},
			"readinessProbe": {},
			"resources": {"requests": {"cpu": "50m", "memory": "64Mi"}, "limits": {"memory": "1Gi"}},
			"securityContext": {
				"allowPrivilegeEscalation": false,
				"readOnlyRootFilesystem": true,
				"capabilities": {"drop": ["ALL"]},
			},
		}],
	}}},
}

container := good.spec.template.spec.containers[0]

# Each invalid container, keyed by the one denial that it must cause. Avoids json.patch, which some engines lack.
lacks := {
	"edge: resources.requests.cpu is missing": "resources/requests/cpu",
	"edge: resources.requests.memory is missing": "resources/requests/memory",
	"edge: resources.limits.memory is missing": "resources/limits/memory",
	"edge: readOnlyRootFilesystem must be true": "securityContext/readOnlyRootFilesystem",
	"edge: allowPrivilegeEscalation must be false": "securityContext/allowPrivilegeEscalation",
	"edge: must drop all capabilities": "securityContext/capabilities/drop",
	"edge: has no livenessProbe": "livenessProbe",
	"edge: has no readinessProbe": "readinessProbe",
}

has := {
	"edge: must run as a non-root user (runAsNonRoot: true)": {"securityContext": {"runAsNonRoot": false}},
	"edge: runAsUser must not be 0": {"securityContext": {"runAsUser": 0}},
	"edge: must not be privileged": {"securityContext": {"privileged": true}},
	"edge: adds capabilities": {"securityContext": {"capabilities": {"add": ["NET_ADMIN"]}}},
	"edge: seccompProfile must be RuntimeDefault or Localhost": {"securityContext": {"seccompProfile": {"type": "Unconfined"}}},
	"edge: the image tidegate:latest must have a fixed tag or a digest": {"image": "tidegate:latest"},
	"edge: the image r:5000/tidegate must have a fixed tag or a digest": {"image": "r:5000/tidegate"},
}

with_pod(changes) := object.union(good, {"spec": {"template": {"spec": changes}}})

test_a_good_one_passes if data.tidegate.manifests.deny == set() with input as good

test_a_digest_is_a_pin if {
	changed := with_pod({"containers": [object.union(container, {"image": "tidegate@sha256:0123"})]})
	data.tidegate.manifests.deny == set() with input as changed
}

test_whatever_is_missing_is_refused_for_just_that if {
	every refusal, path in lacks {
		changed := with_pod({"containers": [json.remove(container, [path])]})
		data.tidegate.manifests.deny == {refusal} with input as changed
	}
}

test_whatever_is_wrong_is_refused_for_just_that if {
	every refusal, change in has {
		changed := with_pod({"containers": [object.union(container, change)]})
		data.tidegate.manifests.deny == {refusal} with input as changed
	}
}

test_the_pod_is_looked_at if {
	changed := json.remove(with_pod({"hostPID": true}), ["spec/template/spec/enableServiceLinks"])
	count(data.tidegate.manifests.deny) == 2 with input as changed
}

test_init_containers_are_looked_at if {
	changed := with_pod({"initContainers": [{"name": "chown", "image": "busybox"}]})
	"chown: readOnlyRootFilesystem must be true" in data.tidegate.manifests.deny with input as changed
}

test_what_runs_nothing_passes if data.tidegate.manifests.deny == set() with input as {"kind": "Service", "spec": {"ports": []}}
