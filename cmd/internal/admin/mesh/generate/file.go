package generate

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

const ruleFormat = `  - from: %s
    to: %s
    action: allow
    ports: [%d]
`

// A resource names both ends by SPIFFE ID, because a service account matches only pods that have their default ID.
const resourceFormat = `  - apiVersion: countersign.io/v1alpha1
    kind: Intention
    metadata: {name: %q, namespace: %q}
    spec:
      from: {spiffeID: %q}
      to: {spiffeID: %q}
      action: allow
      ports: [%d]
`

// Summary says in one line what was generated from how much traffic, and what to do next.
func (r *Result) Summary() string {
	period := prose.Duration(r.seen.Since)
	if len(r.seen.Traffic) == 0 {
		return fmt.Sprintf("The file has no intentions, because no calls to %s were recorded in the last %s. "+
			"Check the destination, or wait for more traffic.", r.seen.To, period)
	}
	oldest := slices.MinFunc(r.seen.Traffic, func(a, b identity.Traffic) int { return a.First.Compare(b.First) })
	summary := fmt.Sprintf("The file has %s for the calls of the last %s. The oldest of these calls was %s ago. "+
		"Review every caller before you apply the file.",
		prose.Count(len(r.allowed), "intention", "intentions"), period, prose.Duration(r.seen.Now.Sub(oldest.First)))
	if len(r.suggested) > 0 {
		summary += fmt.Sprintf(" Comments at its end suggest %s for plaintext callers.",
			prose.Count(len(r.suggested), "more intention", "more intentions"))
	}
	return summary
}

// Comments returns the YAML comments that say what was observed, what may be missing, and what got no intention.
func (r *Result) Comments() string {
	lines := []string{fmt.Sprintf("Observed calls to %s until %s.", r.seen.To, timeText(r.seen.Now))}
	lines = append(lines, strings.Split(strings.ReplaceAll(r.Summary(), ". ", ".\n"), "\n")...)
	lines = append(lines,
		"An unwanted caller that got through is listed like any other.",
		"Each intention allows all requests on its port, and does not expire.",
		"",
		"What may be missing:",
		"  - callers that did not call in this period, such as a weekly job (see --since)",
		"  - the last two minutes, traffic that agents have not reported yet, and the records of removed members",
		"  - calls that did not go through a proxy, and calls from these services to other destinations")
	if r.seen.Since < time.Hour {
		lines = append(lines, "  - connections that were already open, because those are reported only once an hour")
	}
	for _, gap := range r.seen.Gaps {
		lines = append(lines, "  - "+gap)
	}
	if len(r.alsoDenied) > 0 {
		lines = append(lines, "", "These calls were sometimes allowed and sometimes denied. This file allows them:")
	}
	for _, c := range r.alsoDenied.sorted() {
		lines = append(lines, fmt.Sprintf("  - %s, last denied %s", c, timeText(r.alsoDenied[c])))
	}
	if len(r.skipped) > 0 {
		lines = append(lines, "", "No intentions were generated from the following calls.")
	}
	for _, why := range slices.Sorted(maps.Keys(r.skipped)) {
		lines = append(lines, why+":")
		for _, c := range r.skipped[why].sorted() {
			lines = append(lines, fmt.Sprintf("  - %s, last seen %s", c, timeText(r.skipped[why][c])))
		}
	}
	var b strings.Builder
	for _, line := range lines {
		// A line break in a reported name must not end the comment, or the rest could add an intention.
		fmt.Fprintln(&b, strings.TrimSpace("# "+identity.Printable(line)))
	}
	return b.String()
}

// YAML returns a file of intentions or, if namespace is set, a Kubernetes List of Intentions in that namespace. Each
// port has an intention of its own, so a later run that sees another port leaves the earlier intentions as they are.
func (r *Result) YAML(namespace string) string {
	list := r.List(namespace)
	if len(r.suggested) > 0 {
		list = strings.Replace(list, emptyList, "", 1) // The file must stay valid when a suggestion is uncommented.
	}
	return r.Comments() + "\n" + list + r.Suggestions(namespace)
}

const emptyList = " []"

// List returns the part of the file that has the intentions of verified callers.
func (r *Result) List(namespace string) string {
	head := "intentions:"
	if namespace != "" {
		head = "apiVersion: v1\nkind: List\nitems:"
	}
	if len(r.allowed) == 0 {
		head += emptyList
	}
	var b strings.Builder
	fmt.Fprintln(&b, head)
	for _, c := range r.allowed.sorted() {
		fmt.Fprintf(&b, "  # Last seen %s\n%s", timeText(r.allowed[c]), c.item(namespace))
	}
	return b.String()
}

// Suggestions returns the end of the file, which has the intentions of plaintext callers as comments.
func (r *Result) Suggestions(namespace string) string {
	if len(r.suggested) == 0 {
		return ""
	}
	var b strings.Builder
	b.WriteString(`
  # These callers used plaintext, but need an intention for their next connection with mutual TLS.
  # They were recognized only by their addresses, which prove nothing. To allow one, remove the # before its intention.
`)
	for _, need := range r.suggested {
		fmt.Fprintf(&b, "  # %s, last seen %s\n", identity.Printable(need.Caller), timeText(need.Last))
		for line := range strings.Lines(call{need.From, need.To, need.Port}.item(namespace)) {
			b.WriteString("#" + line)
		}
	}
	return b.String()
}

func (c call) item(namespace string) string {
	if namespace == "" {
		return fmt.Sprintf(ruleFormat, c.from, c.to, c.port)
	}
	return fmt.Sprintf(resourceFormat, c.resourceName(), namespace, c.from, c.to, c.port)
}

var notInName = regexp.MustCompile(`[^a-z0-9]+`)

// resourceName is the same in every run, and at most 63 bytes long. Its hash separates IDs that end in the same word.
func (c call) resourceName() string {
	hash := sha256.Sum256([]byte(c.from + " " + c.to))
	name := fmt.Sprintf("%.20s-to-%.20s-%d-%x", path.Base(c.from), path.Base(c.to), c.port, hash[:6])
	return strings.TrimPrefix(notInName.ReplaceAllString(strings.ToLower(name), "-"), "-")
}

func timeText(t time.Time) string { return t.UTC().Format(time.RFC3339) }
