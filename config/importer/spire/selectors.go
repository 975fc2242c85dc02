package spire

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// workloadSelector returns our selector for one of SPIRE's, and the agent's setting without which it never matches.
func workloadSelector(s selector) (ours identity.Selector, setting string, err error) {
	ours = identity.Selector(s.String())
	switch ours.Name() {
	case "unix:uid", "unix:gid", "unix:user", "unix:group", "unix:path",
		"k8s:ns", "k8s:sa", "k8s:pod-name", "k8s:pod-uid", "k8s:node-name", "k8s:pod-label", "k8s:ns-label":
		return ours, "", nil
	case "unix:sha256":
		return ours, "workload.sha256", nil
	case "unix:supplementary_gid", "unix:supplementary_group":
		return ours, "workload.supplementary_groups", nil
	case "systemd:id":
		return identity.Selector("systemd:unit:" + ours.Value()), "workload.systemd", nil
	case "docker:image_id", "docker:image_config_digest":
		return ours, "workload.docker.socket", nil
	case "docker:label":
		key, _, _ := strings.Cut(ours.Value(), ":")
		return ours, "workload.docker.socket, and " + key + " in workload.docker.labels", nil
	case "k8s:container-name", "k8s:container-image":
		return ours, "workload.pod_containers, and pods need the shared socket", nil
	case "k8s:pod-owner":
		// Ours also names the owner of a pod's ReplicaSet, so it would match pods that SPIRE's does not.
		kind, _, _ := strings.Cut(ours.Value(), ":")
		if slices.Contains([]string{"DaemonSet", "Job", "ReplicaSet", "StatefulSet"}, kind) {
			return ours, "", nil
		}
		return "", "", fmt.Errorf("selector %.200q cannot be imported, because in Countersign it would match more "+
			"pods than in SPIRE (also those owned through a ReplicaSet). If that is acceptable, create the entry by "+
			"hand", s)
	case "k8s:pod-image":
		return "", "", fmt.Errorf("selector %.200q is not supported. The closest is k8s:container-image, which "+
			"selects only the container with that image", s)
	case "docker:env": // its value may be a password
		return "", "", fmt.Errorf("selector %s is not supported. Select by a label of the container instead",
			ours.Name())
	}
	return "", "", fmt.Errorf("selector %.200q is not supported", redact(s.String()))
}

// onComposeLabel reports whether a selector is on a label that Docker Compose sets both on a container and on the
// images that it builds. The agent ignores a label that the image has too, because its author could choose an identity.
func onComposeLabel(s identity.Selector) bool {
	key, _, _ := strings.Cut(s.Value(), ":")
	return s.Name() == "docker:label" && slices.Contains([]string{
		"com.docker.compose.project", "com.docker.compose.service", "com.docker.compose.version",
	}, key)
}

const composeNote = "a service whose image Compose builds will get no identity, because Compose writes the selected " +
	"label into the image, and the agent ignores a label that the image has too. Give the service a label of " +
	"your own under \"labels\" (not \"build.labels\"), and select that instead " +
	"(docs/identities/containers.md)"

// ofPods reports whether a pod can have one of the selectors that workloadSelector returns.
func ofPods(s identity.Selector) bool {
	return strings.HasPrefix(string(s), "k8s:") ||
		slices.Contains([]string{"unix:uid", "unix:gid", "unix:path", "unix:sha256"}, s.Name())
}

// agentKinds maps the beginnings of our selectors to the only kind of agent that has them.
var agentKinds = map[string]string{
	"agent:x509-cn:": "x509pop", "agent:label:": "join_token", "agent:tpm-key:": "tpm",
	"agent:aws-": "aws", "agent:gcp-": "gcp", "agent:azure-": "azure",
}

// machineSelectors maps the beginnings of SPIRE's node selectors to ours.
var machineSelectors = map[string]string{
	"x509pop:subject:cn:":  "agent:x509-cn:",
	"aws_iid:account_id:":  "agent:aws-account:",
	"aws_iid:region:":      "agent:aws-region:",
	"aws_iid:instance:id:": "agent:aws-instance:",
	"aws_iid:iamrole:":     "agent:aws-role:",
	"gcp_iit:project-id:":  "agent:gcp-project:",
	"gcp_iit:zone:":        "agent:gcp-zone:",
	"gcp_iit:sa:":          "agent:gcp-service-account:",

	"azure_msi:subscription-id:":  "agent:azure-subscription:",
	"azure_imds:subscription-id:": "agent:azure-subscription:",
}

func machineSelector(s selector) (identity.Selector, bool) {
	for theirs, ours := range machineSelectors {
		if value, ok := strings.CutPrefix(s.String(), theirs); ok {
			return identity.Selector(ours + value), true
		}
	}
	return "", false
}

// The paths that SPIRE gives to agents unless agent_path_template is set, as far as they say what our selectors can.
var (
	awsAgent   = regexp.MustCompile(`^/spire/agent/aws_iid/(\d+)/([a-z0-9-]+)/(i-[0-9a-f]+)$`)
	gcpAgent   = regexp.MustCompile(`^/spire/agent/gcp_iit/([^/]+)/(\d+)$`)
	azureAgent = regexp.MustCompile(`^/spire/agent/azure_msi/[0-9a-f-]{36}/([0-9a-f-]{36})$`)
	kubeAgent  = regexp.MustCompile(`^/spire/agent/k8s_p?sat/([^/]+)/`)

	kubeClusterName = regexp.MustCompile(`^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$`)
)

// agentSelectors returns our selectors for the machine of one SPIRE agent, or nil.
func agentSelectors(path string) []identity.Selector {
	of := func(name, value string) identity.Selector { return identity.Selector("agent:" + name + ":" + value) }
	if m := awsAgent.FindStringSubmatch(path); m != nil {
		return []identity.Selector{of("aws-account", m[1]), of("aws-region", m[2]), of("aws-instance", m[3])}
	}
	if m := gcpAgent.FindStringSubmatch(path); m != nil {
		return []identity.Selector{of("gcp-project", m[1]), of("gcp-instance", m[2])}
	}
	if m := azureAgent.FindStringSubmatch(path); m != nil {
		return []identity.Selector{of("azure-identity", m[1])}
	}
	return nil
}

// kubeField returns the name and the value of a selector of an agent in Kubernetes, such as agent_ns, or "".
func kubeField(s selector) (name, value string) {
	if s.Type == "k8s_psat" || s.Type == "k8s_sat" {
		name, value, _ = strings.Cut(s.Value, ":")
	}
	return name, value
}
