package status

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api/words"
	"countersign.io/countersign/cmd/internal/auditwords"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

// maxRows ends a list that strangers can make as long as they like.
const maxRows = 25

// page collects the rows of a table. Every text passes row, which makes it printable.
type page struct {
	rows [][]string
	now  time.Time
}

func (p *page) row(depth int, cells ...string) {
	for len(cells) > 1 && cells[len(cells)-1] == "" {
		cells = cells[:len(cells)-1]
	}
	for i, text := range cells {
		cells[i] = cmp.Or(identity.Printable(text), "-")
	}
	cells[0] = strings.Repeat("  ", depth) + cells[0]
	p.rows = append(p.rows, cells)
}

// heading follows an empty line.
func (p *page) heading(depth int, cells ...string) {
	if len(p.rows) > 0 {
		p.rows = append(p.rows, nil)
	}
	p.row(depth, cells...)
}

// list leaves out a section that has nothing to say.
func (p *page) list(depth int, title string, lines []string) {
	if len(lines) > 0 {
		p.heading(depth, title)
	}
	for _, line := range lines {
		p.row(depth+1, "- "+line)
	}
}

func (p *page) more(n int) {
	if n > maxRows {
		p.row(2, fmt.Sprintf("and %d more (use -o yaml to see all)", n-maxRows))
	}
}

// Rows returns the page for a terminal, as the cells of a table.
func (s *Status) Rows() [][]string {
	p := &page{now: s.now}
	if len(s.Namespaces) == 0 {
		p.row(0, "No namespace is known to be in the mesh. Install with the mesh turned on (docs/access/mesh.md), "+
			"and then:")
		p.row(1, "countersign mesh status NAMESPACE  # prints the intentions that you must create first")
		p.row(1, "kubectl label namespace NAMESPACE "+mesh.Label+"="+mesh.Permissive)
		p.row(1, "kubectl rollout restart deployment,statefulset,daemonset --namespace NAMESPACE")
	}
	for _, n := range s.Namespaces {
		p.heading(0, fmt.Sprintf("Namespace %s in cluster %s: %s", n.Name, n.Cluster, n.Mode))
		p.workloads(n)
		p.calls("Calls", n.Calls, "INTENTION",
			func(c *Call) string { return strings.Join(firstFew(c.Rules), ", ") })
		p.calls("Denied", n.Denied, "WHY", denialText)
		p.commands(n.Denied)
		p.calls("Plaintext callers", n.Plain, "RESULT", plainText)
		p.calls("Calls that leave the mesh", n.Outside, "RESULT", outsideText)
		p.list(1, "Across clusters", acrossClusters(n))
		p.list(1, "Notes", n.Notes)
		p.verdict(n)
	}
	p.list(0, "Gaps", s.Gaps)
	return p.rows
}

func (p *page) workloads(n *Namespace) {
	if len(n.Workloads) == 0 {
		p.heading(1, "The namespace has no pods.")
		return
	}
	services, header := map[string][]string{}, []string{"WORKLOAD", "PODS WITH PROXY", "SERVICES"}
	var empty []string
	for _, s := range n.Services {
		for _, w := range s.Workloads {
			services[w] = append(services[w], s.Name)
		}
		if s.Pods == 0 && s.ImportedFrom == "" && !s.Exported && s.Fault == "" {
			empty = append(empty, s.Name)
		}
	}
	if slices.ContainsFunc(n.Workloads, func(w Workload) bool { return skippedText(&w) != "" }) {
		header = append(header, "SKIPPED PORTS")
	}
	skips := len(header) > 3
	permits := slices.ContainsFunc(n.Workloads, func(w Workload) bool { return len(w.Permissive) > 0 })
	if permits {
		header = append(header, "PERMISSIVE PORTS")
	}
	p.heading(1, header...)
	for _, w := range n.Workloads {
		cells := []string{w.Name, podsText(&w), cmp.Or(strings.Join(services[w.Name], ", "), "-")}
		if skips {
			cells = append(cells, cmp.Or(skippedText(&w), "-"))
		}
		if permits {
			cells = append(cells, cmp.Or(portsText(w.Permissive), "-"))
		}
		p.row(1, cells...)
	}
	if len(empty) > 0 {
		p.row(1, "Services without pods: "+strings.Join(empty, ", "))
	}
}

func podsText(w *Workload) string {
	text, unready := fmt.Sprintf("%d of %d", w.Meshed, w.Pods), uint32(0)
	for _, u := range w.Unready {
		unready += u.Count
	}
	if unready > 0 {
		text += fmt.Sprintf(", %d NOT WORKING", unready)
	}
	return text
}

func skippedText(w *Workload) string {
	var parts []string
	if len(w.SkipInbound) > 0 {
		parts = append(parts, "in "+portsText(w.SkipInbound))
	}
	if len(w.SkipOutbound) > 0 {
		parts = append(parts, "out "+portsText(w.SkipOutbound))
	}
	return strings.Join(parts, "; ")
}

func (p *page) calls(title string, calls []*Call, column string, result func(*Call) string) {
	if len(calls) == 0 {
		return
	}
	p.heading(1, title)
	p.row(2, "FROM", "TO", "PORT", "COUNT", "LAST", column)
	for _, c := range calls[:min(len(calls), maxRows)] {
		text := result(c)
		if c.Settled != "" {
			text += "; " + settledText(c.Settled)
		}
		p.row(2, c.From, strings.TrimSpace(c.To+" "+c.HTTP), words.TrafficPort(c.Port), countText(c),
			prose.Ago(c.Last, p.now), cmp.Or(text, "-"))
	}
	p.more(len(calls))
}

func (p *page) commands(denied []*Call) {
	var commands []string
	for _, c := range denied[:min(len(denied), maxRows)] {
		if c.Command != "" && !slices.Contains(commands, c.Command) {
			commands = append(commands, c.Command)
		}
	}
	if len(commands) > 0 {
		p.row(2, "To allow a call that should happen:")
	}
	for _, command := range commands {
		p.row(3, command)
	}
}

func countText(c *Call) string {
	switch {
	case c.Requests > 0:
		return prose.Count(c.Requests, "request", "requests")
	case c.Connections > 0:
		return fmt.Sprint(c.Connections)
	}
	return "still open"
}

func denialText(c *Call) string {
	switch {
	case len(c.Rules) > 0 && c.Reason == intention.ReasonDenied:
		return "intention " + strings.Join(firstFew(c.Rules), ", ")
	case len(c.Rules) > 0:
		return "intention " + strings.Join(firstFew(c.Rules), ", ") + ": " + auditwords.Reason(c.Reason)
	}
	return auditwords.Reason(c.Reason)
}

// settledText rewords the values of Call.Settled, which scripts may compare.
func settledText(settled string) string {
	switch settled {
	case allowedSince:
		return "later calls were allowed"
	case deniedInAnyMode:
		return "an intention denies the call in every mode"
	}
	return settled
}

func plainText(c *Call) string {
	if c.Denied {
		return "denied"
	}
	return "accepted"
}

func outsideText(c *Call) string {
	text := "allowed"
	if c.Denied {
		text = "denied"
	} else if c.StrictDenies {
		text = "would be denied with restricted egress"
	}
	if len(c.Rules) > 0 {
		text += " by intention " + strings.Join(firstFew(c.Rules), ", ")
	}
	return text
}

func acrossClusters(n *Namespace) (lines []string) {
	for _, s := range n.Services {
		line := s.Name
		if s.ImportedFrom != "" {
			line += " is imported from " + s.ImportedFrom
		} else if s.Exported {
			line += " is exported"
		}
		if s.Fault != "" {
			line += ": FAULT: " + s.Fault
		}
		if line != s.Name {
			lines = append(lines, line)
		}
	}
	return lines
}

func (p *page) verdict(n *Namespace) {
	if len(n.First) > 0 {
		p.heading(1, "Calls between pods with the proxy need an intention. Before you follow the advice below, "+
			"create any of these that are missing:")
		for _, command := range n.First { // All are shown, because a missing one would break a call.
			p.row(2, command)
		}
	}
	if n.Mode == Off {
		p.off(n)
		return
	}

	p.step(n, "Step 1, require mutual TLS", "strict mode", &n.Steps.MutualTLS)
	p.step(n, "Step 2, restrict egress (optional)", "restricted egress", &n.Steps.Egress)
	if n.Command != "" && !mesh.IsPermissiveEgress(n.listed.GetEgress().GetLabel()) {
		p.row(2, "To take both steps at once, which does not need the label "+mesh.EgressLabel+":")
		p.row(3, n.Command)
	}
}

func (p *page) off(n *Namespace) {
	if n.exempt {
		p.heading(1, "The mesh is off here. Leave it off, because the mesh itself may depend on these pods.")
		return
	}

	if list := n.Steps.MutualTLS.Obstacles; len(list) > 0 {
		p.heading(1, "Before you turn the mesh on:")
		p.obstacles(list)
	}
	p.heading(1, "The mesh is off here. Turn it on, and then restart the pods:")
	p.row(2, n.Command)
}

func (p *page) step(n *Namespace, title, goal string, s *Step) {
	verdict := "Done."
	switch {
	case s.Verdict == Ready:
		verdict = "Ready for " + goal + ", based on traffic records that begin " + prose.Ago(n.RecordsSince, p.now) +
			". Calls that happen less often may be missing."
	case s.Verdict == Blocked:
		verdict = "Not ready for " + goal + ":"
	case s.Verdict == Unknown:
		verdict = "Cannot tell yet whether the namespace is ready for " + goal + ":"
	case len(s.Obstacles) > 0:
		verdict = "Done, but these are denied or not protected:"
	}
	p.heading(1, title+". "+verdict)

	if s.Command != "" {
		p.row(2, s.Command)
	}
	p.obstacles(s.Obstacles)
	if s.Verdict == Blocked && len(s.Doubts) > 0 {
		p.row(1, "This list may be incomplete:")
	}
	for _, doubt := range s.Doubts {
		p.row(2, "- "+doubt)
	}
}

func (p *page) obstacles(list []Obstacle) {
	for _, o := range list[:min(len(list), maxRows)] {
		p.row(2, "- "+o.What)
		if o.Paste == "" {
			for _, line := range prose.Lines(o.Do) {
				p.row(3, line)
			}
		} else {
			p.row(3, o.Do+":")
			p.row(4, o.Paste)
		}
	}
	p.more(len(list))
}

func portsText(ports []uint32) string {
	return strings.ReplaceAll(strings.Trim(fmt.Sprint(ports), "[]"), " ", ",")
}
