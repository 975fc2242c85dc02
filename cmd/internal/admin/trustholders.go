package admin

import (
	"cmp"
	"fmt"
	"io"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/internal/text/prose"
)

// holderUpdated is the state of a holder that a change has reached.
const holderUpdated = "has it"

// The kinds and states of holders are fixed values of the API. These tables have the words for people.
var (
	holderStates = map[string]string{
		holderUpdated: "Up to date", "not yet": "Not updated yet", "cannot know": "Unconfirmed",
	}
	holderKinds = map[string]string{
		"partner":              "federated trust domain",
		"pin of kube cluster":  "CA pin of Kubernetes cluster",
		"pods of kube cluster": "pods of Kubernetes cluster",
		"agents with the pin":  "agents with the CA pin",
	}
)

func holderName(h *adminv1.TrustHolder) string {
	if h.Group && h.Agents > 0 {
		return prose.Count(h.Agents, "agent", "agents")
	}
	return cmp.Or(holderKinds[h.Kind], h.Kind) + " " + cmp.Or(h.AgentName, h.Name)
}

// holderRows counts the agents that a change has reached. It adds a row for every other holder of our roots, and more
// if there is something to do about it.
func holderRows(all []*adminv1.TrustHolder) (rows [][]string) {
	var agents, updated uint32
	for _, h := range all {
		agents += h.Agents
		if h.Agents > 0 && h.State == holderUpdated {
			updated += h.Agents
		} else {
			rows = append(rows, describeHolder(h)...)
		}
	}
	if agents == 0 {
		return rows
	}
	return append([][]string{{"Agents up to date:", fmt.Sprintf("%d of %d", updated, agents)}}, rows...)
}

func describeHolder(h *adminv1.TrustHolder) [][]string {
	who := holderName(h)
	if h.Why != "" {
		who += ": " + h.Why
	}
	rows := adviceRows(cmp.Or(holderStates[h.State], h.State)+":", who)
	if h.Todo != "" {
		rows = append(rows, adviceRows("  To do:", startSentence(h.Todo))...)
	}
	return rows
}

// adviceRows returns the rows for a message, in which each suggested command has its own row.
func adviceRows(label, message string) (rows [][]string) {
	for _, line := range prose.Lines(oneLine(message)) {
		rows = append(rows, []string{label, line})
		label = " "
	}
	return rows
}

// watchedHolders returns the holders that a watch reports. Without a taint, those are only the CA pins that stop
// working, and a prepared authority that is discarded.
func watchedHolders(r *adminv1.Rotation) (shown []*adminv1.TrustHolder) {
	for _, h := range r.GetHolders() {
		if r.Taint || h.Kind == "agents with the pin" || h.Kind == "clients with a copy of the prepared authority" {
			shown = append(shown, h)
		}
	}
	return shown
}

// printTasks opens a watch with the holders that need the admin, or for which the cluster cannot tell.
func printTasks(w io.Writer, r *adminv1.Rotation) {
	for _, h := range watchedHolders(r) {
		if h.Todo != "" || h.State == "cannot know" {
			printRows(w, describeHolder(h))
		}
	}
}

// printHolders ends a watch.
func printHolders(w io.Writer, r *adminv1.Rotation) { printRows(w, holderRows(watchedHolders(r))) }

func printRows(w io.Writer, rows [][]string) {
	for _, row := range rows {
		cli.Linef(w, "%s", strings.Join(row, " "))
	}
}
