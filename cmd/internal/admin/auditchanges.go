package admin

import (
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/cmd/internal/auditwords"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// This file prints the lines of "audit query --changes".

// changeJSON has the fields of a stored record that a change can have. It is not a record of the hash chain, because
// its long details are joined.
type changeJSON struct {
	Time     time.Time         `json:"time"`
	Member   string            `json:"member"`
	Seq      uint64            `json:"seq"`
	Action   audit.Action      `json:"action"`
	Outcome  audit.Outcome     `json:"outcome"`
	Request  string            `json:"request,omitempty"`
	Who      audit.Who         `json:"who"`
	On       []string          `json:"on,omitempty"`
	Workload []string          `json:"workload,omitempty"`
	Revision uint64            `json:"revision,omitempty"`
	Reason   string            `json:"reason,omitempty"`
	Details  map[string]string `json:"details,omitempty"`
}

// formatChanges returns one line for each change.
func (p *recordPrinter) formatChanges(changes []*audit.Record) (lines []string) {
	for _, r := range changes {
		if p.json {
			lines = append(lines, changeAsJSON(r))
		} else {
			lines = append(lines, identity.Printable(changeLine(r, p.names)+p.origin(r)))
		}
	}
	return lines
}

func changeAsJSON(r *audit.Record) string {
	c := changeJSON{
		Time: r.Time, Member: r.Member, Seq: r.Seq, Action: r.Action, Outcome: r.Outcome, Request: r.RequestID,
		Who: r.Who, On: r.Subjects, Workload: r.Workload, Revision: r.Revision, Reason: r.Reason,
		Details: map[string]string{},
	}
	for _, d := range r.Details {
		c.Details[d.Key] = d.Value
	}
	raw, _ := json.Marshal(c) // audit.Parse has accepted the time, and nothing else can fail
	return cli.HarmlessJSON(raw)
}

func changeLine(r *audit.Record, names auditwords.Names) string {
	words := []string{r.Time.UTC().Format(time.RFC3339), names.Sentence(&r.Event)}
	if r.Outcome == audit.Attempted {
		words = append(words, "(outcome unknown)")
	}

	words = append(words, auditwords.Differences(&r.Event)...)
	if r.Reason != "" {
		words = append(words, fmt.Sprintf("%q", auditwords.Reason(r.Reason)))
	}
	return strings.Join(append(words, "["+auditwords.Quote(r.RequestID)+"]"), "  ")
}
