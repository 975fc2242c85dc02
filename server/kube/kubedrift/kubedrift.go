// Package kubedrift reports where the registration of the members' own Kubernetes cluster differs from their settings,
// which the chart makes from its values. Members register that cluster once and do not rewrite the registration,
// because that could shut out running agents. Without this check, a changed value would show only when a node reboots.
package kubedrift

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/kube/owncluster"
	"countersign.io/countersign/store/pages"
)

// Checker compares one member's settings with the state.
type Checker struct {
	Settings owncluster.Settings
	State    state.Reader
}

const (
	accountsSetting  = "the chart value members.agentAccounts (setting kubernetes.agent_accounts)"
	audienceSetting  = "the chart value audience (setting kubernetes.audience)"
	clusterSetting   = "the chart value cluster (setting kubernetes.cluster)"
	defaultIDSetting = "the chart value members.defaultID (setting kubernetes.default_id)"
)

// Examine reports the differences.
func (c Checker) Examine(_ context.Context, x *checks.Report) {
	if c.Settings.Cluster == "" {
		return
	}
	all := c.State.KubeClusters()
	own := identity.KubeCluster{Name: c.Settings.Cluster, Kubeconfig: c.Settings.Kubeconfig}
	i := slices.IndexFunc(all, func(k identity.KubeCluster) bool { return k.Name == own.Name })
	if i >= 0 && all[i].Joined() && otherName(all, &own) != "" {
		return // The settings may be those of another cluster. The check kube-home says what to do.
	}
	if i >= 0 {
		own = all[i]
		c.examineFields(x, &own)
	}
	if other := otherName(all, &own); other != "" {
		c.reportRename(x, other, i >= 0)
	}
}

// examineFields puts all differences into one warning. Its command replaces the whole registration, so with one command
// for each difference, the second would undo the first.
func (c Checker) examineFields(x *checks.Report, k *identity.KubeCluster) {
	s, next, where := &c.Settings, *k, place.KubeCluster(k.Name)
	var differences, effects []string
	missing := without(s.AgentAccounts, k.AgentAccounts)
	used, unused := c.extraAccounts(k)
	if len(missing) > 0 {
		next.AgentAccounts = slices.Concat(k.AgentAccounts, missing)
		differences = append(differences, fmt.Sprintf("Agents that run as %s are rejected on a new or rebooted "+
			"node, although %s allows them", quoted(missing), accountsSetting))
		effects = append(effects, "The accounts of running agents stay allowed")
	} else if len(unused) > 0 {
		next.AgentAccounts = without(k.AgentAccounts, unused)
		differences = append(differences, fmt.Sprintf("Pods that run as %s may act as agents, although %s does not "+
			"allow them", quoted(unused), accountsSetting))
		effects = append(effects, "The update removes only accounts that no known agent uses")
	}
	if s.Audience != "" && s.Audience != k.Audience {
		next.Audience = s.Audience
		differences = append(differences, fmt.Sprintf("Service account tokens must have the audience %q, but %s is %q",
			k.Audience, audienceSetting, s.Audience))
		effects = append(effects, "After the update, replace the pods that still get tokens for the old audience")
	}
	// Package owncluster applies the value "none" by itself, unless the registration is managed.
	if s.DefaultID == owncluster.NoDefaultID && k.DefaultID != "" && k.ManagedBy != "" {
		next.DefaultID = ""
		differences = append(differences, fmt.Sprintf("The ID of pods without an entry is %q, but %s is %q",
			k.DefaultID, defaultIDSetting, s.DefaultID))
		effects = append(effects, "Running pods without an entry lose their SPIFFE IDs, so first create their entries")
	}
	idDiffers := s.DefaultID != "" && s.DefaultID != owncluster.NoDefaultID && s.DefaultID != k.DefaultID
	if idDiffers && strings.HasPrefix(k.ManagedBy, resourceOwner) && !resourceAccepts(s.DefaultID) {
		c.reportRejectedID(x, k)
	} else if idDiffers && namesCluster(k.DefaultID, k.Name) && !namesCluster(s.DefaultID, k.Name) {
		c.reportForeignID(x, k)
	} else if idDiffers {
		next.DefaultID = s.DefaultID
		differences = append(differences, fmt.Sprintf("The ID of pods without an entry is %q, but %s is %q",
			cmp.Or(k.DefaultID, owncluster.NoDefaultID), defaultIDSetting, s.DefaultID))
		effects = append(effects, "The update changes the SPIFFE IDs of running pods, so first make their peers "+
			"accept the new IDs. Do not update if the value is left over from another cluster")
	}
	if len(differences) > 0 {
		how, command := remedy(k, &next)
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  where,
			Problem: "the cluster's registration differs from the members' settings, which apply only when the " +
				"cluster is first registered. " + strings.Join(differences, ". "),
			Remedy: "change the settings to match, or update the registration" + how + ". " +
				strings.Join(effects, ". "),
			Command: command,
		})
	}
	if len(used) > 0 && len(missing) == 0 {
		accounts := strings.Join(slices.Concat(s.AgentAccounts, used), ",")
		how, command := c.setValue("members.agentAccounts", "{"+accounts+"}")
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  where,
			Problem: fmt.Sprintf("the registration allows agents that run as %s, but %s does not. Some agents still "+
				"depend on that", quoted(used), accountsSetting),
			Remedy: "if you have moved the agents to another account, wait until their nodes have been rebooted or " +
				"replaced. This check then prints the command that removes the old accounts. If you still run agents " +
				"that way, add the accounts to the value" + how,
			Command: command,
		})
	}
	// An empty value is no decision, so it does not justify the advice to change the pods' identities.
	if s.Forms && s.DefaultID == "" && !s.LikeSPIRE && k.DefaultID != identity.DefaultKubeID {
		how, command := c.setValue("members.defaultID", cmp.Or(k.DefaultID, owncluster.NoDefaultID))
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  where,
			Problem: fmt.Sprintf("the ID of pods without an entry is %q, but %s is empty, so a new installation "+
				"would use %q", cmp.Or(k.DefaultID, owncluster.NoDefaultID), defaultIDSetting, identity.DefaultKubeID),
			Remedy:  "to keep the pods' IDs, set the value to the current ID" + how,
			Command: command,
		})
	}
}

// reportRejectedID advises changing the setting, because no patch can give its value to the KubeCluster resource.
func (c Checker) reportRejectedID(x *checks.Report, k *identity.KubeCluster) {
	current := cmp.Or(k.DefaultID, owncluster.NoDefaultID)
	how, command := c.setValue("members.defaultID", current)
	x.Put(finding.Finding{
		Severity: checks.Warning,
		Subject:  place.KubeCluster(k.Name),
		Problem: fmt.Sprintf("the ID of pods without an entry is %q, but %s is %q. The KubeCluster resource that "+
			"manages the registration does not accept that value", current, defaultIDSetting, c.Settings.DefaultID),
		Remedy: "to change the pods' IDs, choose a path that starts with a fixed name and contains {k8s:ns} and " +
			"{k8s:sa}, such as /prod/{k8s:ns}/{k8s:sa}. To keep their IDs, set the value to the current ID" + how,
		Command: command,
	})
}

// namesCluster reports whether a default ID has a segment with the cluster's name, as that of a join does.
func namesCluster(id, name string) bool {
	segments := strings.Split(id, "/")
	return slices.Contains(segments, name) || slices.Contains(segments, "{k8s:cluster}")
}

// reportForeignID advises changing the setting. Members that were restored into a joined cluster may still have the
// value of the lost one, whose IDs the intentions and secret policies still name.
func (c Checker) reportForeignID(x *checks.Report, k *identity.KubeCluster) {
	how, command := c.setValue("members.defaultID", k.DefaultID)
	x.Put(finding.Finding{
		Severity: checks.Warning,
		Subject:  place.KubeCluster(k.Name),
		Problem: fmt.Sprintf("the ID of pods without an entry is %q, but %s is %q, which may belong to another "+
			"cluster", k.DefaultID, defaultIDSetting, c.Settings.DefaultID),
		Remedy: `if you mean to change the pods' IDs, use "countersign kube update NAME". To keep their ` +
			"IDs, set the value to the current ID" + how,
		Command: command,
	})
}

// extraAccounts returns the registered accounts that the settings lack, by whether an agent depends on them. Settings
// without any account leave the accounts to the operator.
func (c Checker) extraAccounts(k *identity.KubeCluster) (used, unused []string) {
	extra := without(k.AgentAccounts, c.Settings.AgentAccounts)
	if len(extra) == 0 || len(c.Settings.AgentAccounts) == 0 {
		return nil, nil
	}
	unused = extra
	for a := range pages.All(c.State.Agents) {
		if a.Kind != node.KindKube || a.KubeCluster != k.Name || a.Banned {
			continue
		}
		if a.KubeAccount == "" { // an old record, which may rest on any of them
			return extra, nil
		}
		unused = without(unused, []string{a.KubeAccount})
	}
	return without(extra, unused), unused
}

func without(all, these []string) []string {
	return slices.DeleteFunc(slices.Clone(all), func(s string) bool { return slices.Contains(these, s) })
}

func quoted(accounts []string) string {
	var parts []string
	for _, a := range accounts {
		parts = append(parts, fmt.Sprintf("%q", a))
	}
	return strings.Join(parts, " or ")
}
