package effects

import (
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// This file finds the selectors that no workload can have. Released members stored them, so they remain valid.

var (
	dnsLabel    = regexp.MustCompile(`^[a-z0-9]([-a-z0-9]*[a-z0-9])?$`)
	dnsName     = regexp.MustCompile(`^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$`)
	sha256Hex   = regexp.MustCompile(`^[0-9a-f]{64}$`)
	systemdUnit = regexp.MustCompile(`^[a-zA-Z0-9:_.\\@-]+\.(service|scope)$`)
)

// form describes the values of a selector of which a workload has at most one.
type form struct {
	valid func(string) bool
	want  string
}

// forms has no row for the selectors that identity.ParseSelector checks fully, or that a workload has several of.
var forms = map[string]form{
	"unix:uid":           {isNumber, "a number; unix:user takes a name"},
	"unix:gid":           {isNumber, "a number; unix:group takes a name"},
	"unix:user":          {isAccount, "one name; unix:uid takes a number"},
	"unix:group":         {isAccount, "one name; unix:gid takes a number"},
	"unix:path":          {isProgram, "the program's absolute path, without . or .. and with symbolic links resolved"},
	"unix:sha256":        {sha256Hex.MatchString, "64 hexadecimal digits in lower case"},
	"systemd:unit":       {systemdUnit.MatchString, "a unit's whole name, which ends in .service or .scope"},
	"k8s:ns":             {isNamespace, "one namespace: up to 63 lower-case letters, digits and '-'"},
	"k8s:sa":             {isKubeName, "one service account's name in lower case, without its namespace"},
	"k8s:pod-name":       {isKubeName, "one pod's name in lower case, without its namespace"},
	"k8s:pod-uid":        {dnsLabel.MatchString, "a pod's UID in lower case"},
	"k8s:node-name":      {isKubeName, "one node's name in lower case"},
	"k8s:cluster":        {isSegment, "the name of one Kubernetes cluster"},
	"agent:kube-node":    {isKubeName, "one node's name in lower case, without its cluster"},
	"agent:kube-cluster": {isSegment, "the name of one Kubernetes cluster"},
	"agent:kind":         {isAgentKind, "a kind of attestation, such as join_token, kube or x509pop"},
	"agent:id":           {isAgentID, "an agent's whole SPIFFE ID, as countersign agent list shows it"},
	"agent:x509-cn":      {func(string) bool { return true }, ""},
}

func isNumber(s string) bool {
	n, err := strconv.ParseUint(s, 10, 32)
	return err == nil && strconv.FormatUint(n, 10) == s
}

func isAccount(s string) bool {
	return !isNumber(s) && !strings.ContainsAny(s, ":*?") && strings.TrimSpace(s) == s
}

func isProgram(s string) bool {
	return path.IsAbs(s) && s != "/" && path.Clean(s) == s && !strings.Contains(s, "*") && strings.TrimSpace(s) == s
}

func isNamespace(s string) bool { return len(s) <= 63 && dnsLabel.MatchString(s) }

func isKubeName(s string) bool { return len(s) <= 253 && dnsName.MatchString(s) }

func isSegment(s string) bool { return spiffeid.ValidatePathSegment(s) == nil }

func isAgentKind(s string) bool {
	return slices.ContainsFunc(node.Kinds(), func(k node.Kind) bool { return k.Name == s })
}

func isAgentID(s string) bool {
	id, err := spiffeid.FromString(s)
	return err == nil && node.KindOf(id) != ""
}

// valueOf returns the value of the first selector with the name, or "".
func valueOf(sel []identity.Selector, name string) string {
	for _, s := range sel {
		if s.Name() == name {
			return s.Value()
		}
	}
	return ""
}

// hostOnly lists the selectors that an agent omits for a process in a pod.
var hostOnly = []string{
	"unix:user", "unix:group", "systemd:unit", identity.SelectorExtraGID, identity.SelectorExtraGroup,
	identity.SelectorDockerLabel, identity.SelectorDockerImage, identity.SelectorDockerDigest,
}

// slot is equal for two selectors of which a workload can have only one. It is empty if there is no such limit.
func slot(s identity.Selector) string {
	switch name := s.Name(); {
	case name == identity.SelectorPodLabel, name == identity.SelectorNSLabel:
		return name + ":" + s.LabelKey()
	case name == identity.SelectorPodOwner, name == identity.SelectorDockerLabel:
		kind, _, _ := strings.Cut(s.Value(), ":")
		return name + ":" + kind
	case name == identity.SelectorAgentLabel:
		key, _, _ := strings.Cut(s.Value(), ":")
		return name + ":" + key
	case forms[name].valid != nil, s.OfMachine():
		return name
	case name == identity.SelectorDockerImage, name == identity.SelectorDockerDigest,
		name == identity.SelectorContainerName:
		return name
	}
	return ""
}

func (p *plan) never(format string, args ...any) {
	p.warn(NoEffect, warning.NeverMatches, "this entry can never match, because "+format, args...)
}

func (p *plan) examineSelectors(e *identity.Entry) {
	before, pods := len(p.Warnings), namesPods(e)
	for i, s := range e.Selectors {
		if f, ok := forms[s.Name()]; ok && !f.valid(s.Value()) {
			hint := ""
			if strings.ContainsAny(s.Value(), "*?") {
				hint = ". Selectors have no wildcards"
			}
			p.never("no workload has %q. The value must be %s%s", s, f.want, hint)
		}
		// The selectors are sorted, so those with the same slot are adjacent.
		if i > 0 && slot(s) != "" && slot(s) == slot(e.Selectors[i-1]) {
			p.never("a workload must have all selectors, and none has both %s and %s. Create an entry for each",
				e.Selectors[i-1], s)
		}
		if pods && slices.Contains(hostOnly, s.Name()) {
			p.never("the k8s selectors are for pods, and only host processes have %s", s.Name())
		}
	}
	for _, pair := range [][2]string{{"k8s:cluster", "agent:kube-cluster"}, {"k8s:node-name", "agent:kube-node"}} {
		if a, b := valueOf(e.Selectors, pair[0]), valueOf(e.Selectors, pair[1]); a != "" && b != "" && a != b {
			p.never("%s:%s differs from %s:%s, and an agent serves only the pods of its own node",
				pair[0], prose.Escape(a), pair[1], prose.Escape(b))
		}
	}
	for _, text := range p.cfg.Providers(e) {
		p.warn(Caution, warning.MatchesNobody, "%s", text) // the provider may still be added or changed
	}
	p.examinePlaceholders(e, pods)
	if len(p.Warnings) == before { // otherwise the same slip would be named twice
		p.examineAgentKind(e)
		p.examineReferences(e)
		p.examineLabelSelectors(e)
		p.examineReach(e)
	}
}

// examineReach finds an entry that selects nothing but a kind of agent. Such entries are often written for
// countersign dev, and reach a real cluster by mistake.
func (p *plan) examineReach(e *identity.Entry) {
	if !p.cfg.Development && len(e.Selectors) == 1 && e.Selectors[0].Name() == "agent:kind" {
		p.Warn(warning.EveryProcess, "this entry gives %s to every process on every machine that has %s. If that is "+
			"not intended, add selectors for the machines and for the process, such as agent:label:role:web and "+
			"unix:user:web", e.SPIFFEID, e.Selectors[0])
	}
}

// examinePlaceholders finds the placeholders that the entry's workloads cannot fill.
func (p *plan) examinePlaceholders(e *identity.Entry, pods bool) {
	for _, text := range append([]string{e.SPIFFEID, e.CommonName}, e.DNSNames...) {
		if !strings.Contains(text, "{") {
			continue
		}
		t, _ := identity.ParseTemplate(text) // a stored template is valid
		for _, name := range t.Names() {
			switch {
			case name == identity.SelectorAgentLabel:
				p.warn(NoEffect, warning.BadPlaceholder,
					"this entry issues no SVIDs, because an agent label cannot fill a placeholder. Create an entry "+
						"for each value")
			case slices.Contains([]string{
				"unix:path", "agent:id", identity.SelectorAWSRole, identity.SelectorAzureResourceGroup,
				identity.SelectorAzureInstance,
			}, name):
				p.warn(NoEffect, warning.BadPlaceholder,
					"this entry issues no SVIDs, because the value of {%s} has slashes, which are not allowed in a "+
						"placeholder", name)
			case name == identity.SelectorGCPServiceAccount:
				p.warn(NoEffect, warning.BadPlaceholder,
					"this entry issues no SVIDs, because the value of {%s} has an @, which is not allowed in a "+
						"placeholder", name)
			case pods && slices.Contains(hostOnly, name):
				p.warn(NoEffect, warning.BadPlaceholder,
					"this entry issues no SVIDs, because its selectors are for pods, which have no value for {%s}",
					name)
			case e.ProcessesOnly() && strings.HasPrefix(name, "k8s:"):
				p.warn(NoEffect, warning.BadPlaceholder, "this entry issues no SVIDs. Without a k8s selector it "+
					"matches only host processes, which have no value for {%s}", name)
			}
		}
	}
}

// examineAgentKind finds selectors that belong to different kinds of node attestation.
func (p *plan) examineAgentKind(e *identity.Entry) {
	var kind string
	var first identity.Selector
	for _, s := range e.Selectors {
		needs := kindOfSelector(s)
		switch {
		case needs == "":
		case kind == "":
			kind, first = needs, s
		case kind != needs:
			p.never("%s requires an agent of the kind %s, but %s requires the kind %s", first, kind, s, needs)
		}
	}
}

// kindOfSelector returns the only kind of agent that can have a selector, or "".
func kindOfSelector(s identity.Selector) string {
	switch name := s.Name(); {
	case !strings.HasPrefix(name, "agent:"):
		return ""
	case name == "agent:kind":
		return s.Value()
	case name == "agent:id":
		id, _ := spiffeid.FromString(s.Value()) // its form is checked
		return node.KindOf(id)
	}
	for _, k := range node.Kinds() {
		if k.SelectorPrefix != "" && strings.HasPrefix(string(s), k.SelectorPrefix) {
			return k.Name
		}
	}
	return ""
}

// examineReferences finds the kube clusters and agents that the selectors name in vain.
func (p *plan) examineReferences(e *identity.Entry) {
	for _, name := range []string{valueOf(e.Selectors, "k8s:cluster"), valueOf(e.Selectors, "agent:kube-cluster")} {
		if _, ok := p.view.KubeCluster(name); !ok && name != "" {
			p.warn(Caution, warning.MatchesNobody,
				"this entry matches no workload yet, because Kubernetes cluster %s is not registered. To list the "+
					"clusters, run: `countersign kube list`", name)
		}
	}
	id := valueOf(e.Selectors, "agent:id")
	if id == "" {
		return
	}
	a, ok := p.cfg.State.Agent(id)
	switch {
	case !strings.HasPrefix(id, p.cfg.TrustDomain.IDString()+"/"):
		p.never("agent %s is not in trust domain %s", id, p.cfg.TrustDomain)
	case !ok:
		p.warn(Caution, warning.MatchesNobody, "this entry matches no workload now, because there is no agent %s. To "+
			"list the agents, run: `countersign agent list`",
			id)
	case a.Banned:
		p.warn(Caution, warning.MatchesNobody, "this entry matches no workload now, because agent %s is banned", id)
	default:
		for _, s := range e.Selectors {
			if strings.HasPrefix(string(s), "agent:") && s.Name() != "agent:id" && !slices.Contains(a.Selectors, s) {
				p.warn(NoEffect, warning.MatchesNobody, "this entry matches no workload, because agent %s does not "+
					"have %s", id, s)
			}
		}
		if namesPods(e) && a.KubeNode == "" {
			p.warn(NoEffect, warning.MatchesNobody,
				"this entry matches no workload, because agent %s has no Kubernetes node, so it serves no pods", id)
		}
	}
}
