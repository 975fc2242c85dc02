package admin

import (
	"cmp"
	"fmt"
	"time"

	"countersign.io/countersign/api/words"
	"countersign.io/countersign/cmd/internal/auditwords"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/mesh/simulate"
)

// trafficTable has a row for each count.
func trafficTable(all []identity.Traffic) cli.Table {
	table := cli.Table{Header: []string{"FROM", "TO", "PORT", "WHAT", "COUNT", "LAST", "VERDICT", "SHADOW"}}
	for _, t := range all {
		what := words.TrafficWhat(t.Kind, t.Method, t.Path)
		if t.Parsed {
			what += " (parsed)"
		}
		from, to := words.TrafficEnds(&t.Flow)
		table.Rows = append(table.Rows,
			cells(from, to, words.TrafficPort(t.Port), what,
				fmt.Sprint(t.Count), t.Last.UTC().Format(time.RFC3339),
				auditwords.Verdict(t.Denied, t.Rule, t.Reason), shadowText(&t.Flow)))
	}
	return table
}

// trafficVerdict follows the sentence of a connect record in the audit log.
func trafficVerdict(t *identity.Traffic) string {
	line := auditwords.Verdict(t.Denied, t.Rule, t.Reason)
	if shadow := shadowText(&t.Flow); shadow != "" {
		line += "  shadow: " + shadow
	}
	if t.Address != "" {
		line += "  client " + t.Address
	}
	return identity.Printable(line + "  last at " + t.Last.UTC().Format(time.RFC3339))
}

func withRule(verdict, rule string) string {
	if rule == "" {
		return verdict
	}
	return verdict + " (" + rule + ")"
}

func shadowText(f *identity.Flow) string {
	if f.ShadowRule == "" && !f.ShadowDenied {
		return ""
	}
	if f.ShadowRule == "" && f.Kind == identity.TrafficOutside {
		return "Denied if egress is restricted"
	}
	return auditwords.Verdict(f.ShadowDenied, f.ShadowRule, "")
}

// simulationRows lists what a simulation would change, and what it cannot tell.
func simulationRows(r *simulate.Result) (rows [][]string) {
	section := func(title string, findings []simulate.Finding, more ...string) {
		if len(findings) == 0 {
			return
		}
		header := append([]string{"FROM", "TO", "PORT", "WHAT", "COUNT", "LAST", "NOW", "WITH THE FILE"}, more...)
		rows = append(rows, nil, cells(title), header)
		for _, f := range findings {
			if f.Kind == identity.TrafficOutside {
				f.To = f.Peer + words.Outside
			} else if f.Peer != "" {
				f.From, _ = words.TrafficEnds(&identity.Flow{Peer: f.Peer})
			}
			row := cells(f.From, f.To, words.TrafficPort(f.Port), words.TrafficWhat(f.Kind, f.Method, f.Path),
				fmt.Sprint(f.Count), f.Last.UTC().Format(time.RFC3339), withRule(f.Before.Verdict, f.Before.Rule),
				withRule(f.After.Verdict, f.After.Rule), f.Why)
			rows = append(rows, row[:len(header)])
		}
	}
	section("Would change:", r.Changes)
	section("Cannot tell:", r.Unknown, "WHY")
	return rows
}

// cells makes the texts printable, and puts a dash for an empty one.
func cells(texts ...string) []string {
	for i, text := range texts {
		texts[i] = cmp.Or(identity.Printable(text), "-")
	}
	return texts
}
