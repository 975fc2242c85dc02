package kubedrift

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

// resourceOwner starts the owner of a registration that a KubeCluster resource manages.
const resourceOwner = "kubecluster/"

var resourceID = regexp.MustCompile(`^(/([A-Za-z0-9._-]|[{]k8s:(cluster|ns|sa|pod-name|pod-uid|node-name)[}])+)+$`)

// resourceAccepts repeats the rules for defaultID in deploy/chart/crds/kubeclusters.yaml.
func resourceAccepts(id string) bool {
	return resourceID.MatchString(id) && strings.Contains(id, "{k8s:ns}") && strings.Contains(id, "{k8s:sa}") &&
		!strings.HasPrefix(id, "/{") && !strings.HasPrefix(id, "/countersign/") && len(id) <= 1024
}

// remedy returns the command that changes the registration from old to next, and the end of a sentence about it.
func remedy(old, next *identity.KubeCluster) (how, command string) {
	how = " with the suggested command"
	if resource, ok := strings.CutPrefix(old.ManagedBy, resourceOwner); ok { // its controller undoes other changes
		cluster, _, _ := strings.Cut(resource, "/")
		how += fmt.Sprintf(". A KubeCluster resource manages the registration, so point kubectl at the cluster %q, "+
			"and make the same change in the resource's manifest", cluster)
		return how, patchCommand(old, next)
	}
	if old.ManagedBy != "" {
		how += fmt.Sprintf(". Make the same change in the files of the owner %q, or their next apply will undo it",
			old.ManagedBy)
	}
	if old.Joined() || len(old.JWKS) > 0 || len(old.CAPEM) > 0 { // these do not fit on a command line
		return how, "countersign kube update " + shellword.Quote(next.Name) + flag("--audience", next.Audience) +
			identityFlags(next)
	}
	return how, addCommand(next)
}

// addCommand repeats the whole registration.
func addCommand(k *identity.KubeCluster) string {
	command := "countersign kube add " + shellword.Quote(k.Name) + " --replace"
	command += flag("--issuer", k.Issuers()...) + flag("--audience", k.Audience)
	command += flag("--jwks-url", k.JWKSURL) + flag("--kubeconfig", k.Kubeconfig)
	if k.TokenReview {
		command += " --token-review"
	}
	return command + identityFlags(k)
}

func identityFlags(k *identity.KubeCluster) string {
	accounts := flag("--agent-account", k.AgentAccounts...)
	if k.DefaultID == "" {
		return accounts + " --no-default-id"
	}
	return accounts + flag("--default-id", k.DefaultID)
}

func flag(name string, values ...string) string {
	var text strings.Builder
	for _, value := range values {
		if value != "" {
			text.WriteString(" " + name + " " + shellword.Quote(value))
		}
	}
	return text.String()
}

// patchCommand changes the fields of the KubeCluster resource that differ. In a merge patch, null removes a field.
func patchCommand(old, next *identity.KubeCluster) string {
	spec := map[string]any{}
	if !slices.Equal(old.AgentAccounts, next.AgentAccounts) {
		spec["agentAccounts"] = slices.Compact(slices.Sorted(slices.Values(next.AgentAccounts))) // it must be a set
	}
	if old.Audience != next.Audience {
		spec["audience"] = next.Audience
	}
	switch next.DefaultID {
	case old.DefaultID:
	case "":
		spec["defaultID"], spec["noDefaultID"] = nil, true
	default:
		spec["defaultID"], spec["noDefaultID"] = next.DefaultID, nil
	}
	patch, _ := json.Marshal(map[string]any{"spec": spec}) // strings and booleans cannot fail
	return "kubectl patch kubeclusters.countersign.io " + shellword.Quote(next.Name) + " --type merge -p " +
		shellword.Quote(string(patch))
}

const helmAdvice = ". Run the suggested command in the checkout that you installed from. If you used another release " +
	"name, chart or tool, repeat your last upgrade with that value instead"

// setValue returns the command that sets a chart value, and sentences about it. Members on hosts have no chart. A
// member does not know where its chart came from, so the command has the release and the chart of the manual.
func (c Checker) setValue(name, value string) (how, command string) {
	if !c.Settings.Forms {
		return "", ""
	}
	namespace, _, _ := strings.Cut(c.Settings.API.ConfigMapName(), "/")
	return helmAdvice, fmt.Sprintf(
		"helm upgrade countersign deploy/chart -n %s --reset-then-reuse-values --set-string %s=%s",
		shellword.Quote(namespace), name, shellword.Quote(value))
}
