//go:build integration

package drill

import (
	"regexp"
	"slices"
	"strings"
)

// advice is a warning or a "to do" that a step has printed, and that names commands.
type advice struct {
	at       *machine
	text     string
	commands []string
}

var (
	// Advice whose first line ends with a colon continues on the indented lines below it.
	adviceLine  = regexp.MustCompile(`(?m)^\s*(?:To do:|to do|warning:)\s+(.*:(?:\n  .*)+|.*)`)
	commandLine = regexp.MustCompile(`\n +(countersign .*)`)
	// The last two forms are those of earlier releases.
	atSite = regexp.MustCompile(`(?i)in the downstream cluster|run in that cluster| there$|run there: `)
	// Earlier releases print a command within the text. It ends with punctuation, or where its sentence goes on.
	printedCommand = regexp.MustCompile(`\b(countersign [a-z].*?)(?:$|[,;)"]|` +
		`(?:[.:]| (?:again|and|at|first|for|if|in|lists|names|on|or|says|shows|there|to))(?: |$))`)
	condition = regexp.MustCompile(`(?i)\b(if|unless|before|in that case)\b`)
)

// hear keeps the advice in the output of a step.
func (d *drill) hear(m *machine, output string) {
	for _, line := range adviceLine.FindAllStringSubmatch(output, -1) {
		a := advice{at: m, text: strings.Join(strings.Fields(line[1]), " ")}
		commands := commandLine.FindAllStringSubmatch(line[1], -1)
		if commands == nil {
			commands = printedCommand.FindAllStringSubmatch(a.text, -1)
		}
		for _, found := range commands {
			a.commands = append(a.commands, found[1])
		}
		if slices.ContainsFunc(d.advice, func(known advice) bool { return known.text == a.text }) {
			continue
		}
		d.note("%s prints: %s", m.name, strings.Join(strings.Fields(line[0]), " "))
		d.advice = append(d.advice, a)
	}
}

// followAdvice runs the commands that have been printed, unless they need a machine that is away. Advice with a
// condition is for when something stays broken. It reports whether it ran any.
func (d *drill) followAdvice(broken bool) (ran bool) {
	for i := 0; i < len(d.advice); i++ { // a cure may print more
		a := d.advice[i]
		if len(a.commands) == 0 || a.at.off || (condition.MatchString(a.text) && !broken) {
			continue
		}
		needed, cure := d.cureOf(a)
		if slices.Contains(d.absent, needed) {
			continue
		}
		d.advice[i].commands, ran = nil, true
		d.note("following the advice: %s", a.text)
		cure()
	}
	return ran
}

// cureOf does what the words around the commands say: where to run them, and where their output goes.
func (d *drill) cureOf(a advice) (needed *machine, cure func()) {
	first := a.commands[0]
	switch {
	case strings.HasPrefix(first, "countersign federation invite") && len(a.commands) == 2:
		partner := d.machines["partner-1"]
		return partner, func() {
			partner.write("/tmp/invite", a.at.run(first))
			partner.run(a.commands[1] + " < invite")
		}
	case strings.Contains(a.text, "/etc/countersign/roots.pem"):
		edge := d.machines["www.shop"]
		return edge, func() {
			edge.write("/etc/countersign/roots.pem", a.at.run(first)+"\n")
			edge.run("systemctl reload nginx")
		}
	case strings.HasPrefix(first, "countersign kube join"):
		return d.machines["kube-1"], func() { d.runWithKubeconfig(a.at, first) }
	}
	at := a.at
	if atSite.MatchString(a.text) {
		at = d.machines["site-1"]
	}
	return at, func() {
		for _, command := range a.commands {
			at.runCure(command)
		}
	}
}

// runCure runs a printed command as it is. The exit code of check tells of findings, which are judged later.
func (m *machine) runCure(command string) {
	m.d.note("%s# %s", m.name, command)
	if _, err := m.try(command); err != nil && command != "countersign check" {
		m.d.fault("a cure does not run as printed: %v", err)
	}
}
