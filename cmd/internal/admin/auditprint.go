package admin

import (
	"cmp"
	"fmt"
	"io"
	"regexp"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/cmd/internal/auditwords"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// recordPrinter prints the lines of one stream unchanged, or as sentences.
type recordPrinter struct {
	to               io.Writer
	progress         *cli.StatusLine
	json, withMember bool
	wide             bool
	names            auditwords.Names
	changes          *auditwords.Changes // nil: every record is printed
	printed          bool
}

// records is a message of either call that returns records.
type records interface {
	GetLines() []string
	GetTrustDomain() string
	GetNodeNames() map[string]string
	GetReached() *timestamppb.Timestamp
}

func (p *recordPrinter) print(m records) error {
	p.names = auditwords.Names{TrustDomain: cmp.Or(p.names.TrustDomain, m.GetTrustDomain()), Nodes: m.GetNodeNames()}
	p.progress.Clear()

	var lines []string
	for _, line := range m.GetLines() {
		lines = append(lines, p.linesOf(line)...)
	}
	if err := p.write(lines); err != nil {
		return err
	}

	if reached := m.GetReached(); reached != nil {
		p.progress.Show("Searching the audit log: reached " + reached.AsTime().Format(time.RFC3339))
	}
	return nil
}

// finish prints the changes that were waiting for further records.
func (p *recordPrinter) finish() error {
	if p.changes == nil {
		return nil
	}
	p.progress.Clear()
	return p.write(p.formatChanges(p.changes.Rest()))
}

func (p *recordPrinter) write(lines []string) error {
	if len(lines) == 0 {
		return nil
	}
	p.printed = true
	_, err := io.WriteString(p.to, strings.Join(lines, "\n")+"\n")
	return err
}

// linesOf returns what to print for one stored line. A damaged one is always printed, because it may be a change.
func (p *recordPrinter) linesOf(line string) []string {
	if p.changes != nil {
		if r, err := audit.Parse([]byte(line)); err == nil {
			return p.formatChanges(p.changes.Add(r))
		}
	}
	return []string{p.format(line)}
}

func (p *recordPrinter) format(line string) string {
	if p.json {
		return cli.HarmlessJSON([]byte(line)) // it changes only a damaged line
	}
	r, err := audit.Parse([]byte(line))
	if err != nil {
		return fmt.Sprintf("Damaged record %q. Check the log with \"countersign audit verify\".", line)
	}
	return identity.Printable(recordLine(r, p.names, p.wide) + p.origin(r))
}

func (p *recordPrinter) origin(r *audit.Record) string {
	if !p.withMember {
		return ""
	}
	return "  at " + auditwords.Quote(r.Member)
}

// recordLine formats a record as one line. It quotes text from callers, which may contain any character.
func recordLine(r *audit.Record, names auditwords.Names, wide bool) string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s  %-9s %-22s  %s", r.Time.UTC().Format("2006-01-02T15:04:05.000Z"), r.Outcome, r.Action,
		names.Sentence(&r.Event))
	if t, ok := audit.TrafficOf(&r.Event); ok {
		return b.String() + "  " + trafficVerdict(&t)
	}
	for _, d := range r.Details {
		// The record's versions and old values mostly repeat the other details, and --changes prints what differs.
		if wide || (d.Value != "" && !auditwords.IsVersion(d.Key) && !strings.HasPrefix(d.Key, "old_")) {
			fmt.Fprintf(&b, "  %s=%q", d.Key, d.Value)
		}
	}
	from := ""
	if r.Who.ID != "" { // otherwise the sentence has it
		from = r.Who.Address
	}
	for _, x := range []struct{ name, value string }{{"entry", r.Entry}, {"serial", r.Serial}, {"from", from}} {
		if x.value != "" {
			fmt.Fprintf(&b, "  %s=%s", x.name, auditwords.Quote(x.value))
		}
	}
	if r.Reason != "" {
		reason, omitted := r.Reason, ""
		if m := firstSentence.FindStringSubmatch(reason); m != nil && r.Outcome == audit.Refused && !wide {
			reason, omitted = m[1], "..."
		}
		fmt.Fprintf(&b, "  %q%s", auditwords.Reason(reason), omitted)
	}
	if r.RequestID != "" {
		fmt.Fprintf(&b, "  [%s]", auditwords.Quote(r.RequestID))
	}
	return b.String()
}

// firstSentence finds the cause in a refusal, whose further sentences advise the caller. A full stop in double quotes
// is the caller's text, which must not end the sentence and so hide the cause.
var firstSentence = regexp.MustCompile(`^((?:"(?:[^"\\]|\\.)*"|[^"])*?)\. `)
