package auditwords

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"

	"countersign.io/countersign/audit"
)

// Filter is what somebody typed to select records.
type Filter struct {
	Since, Until     time.Time
	Actions          []string
	Outcome, Who, On string
}

// outcomes has the other words for each outcome.
var outcomes = map[audit.Outcome][]string{
	audit.Attempted: {"attempt", "attempts", "tried"},
	audit.OK: {
		"accepted", "allow", "allowed", "granted", "permitted", "succeeded", "success", "successful",
	},
	audit.Refused: {
		"blocked", "denial", "denials", "denied", "deny", "forbidden", "refusal", "refusals", "refuse", "reject",
		"rejected", "unauthorized",
	},
	audit.Failed: {"error", "errors", "fail", "failure", "failures"},
}

// synonyms has the words that people use for an action and that are not in its name.
var synonyms = map[string][]string{
	"call":        {"connect"},
	"certificate": {"issue.x509", "mint.x509"},
	"cert":        {"issue.x509", "mint.x509"},
	"connection":  {"connect"},
	"login":       {"issue.person", "secret.login"},
	"revocation":  {"acme.revoke"},
	"revoke":      {"admin.create_revocation"},
	"svid":        {"issue.", "mint."},
	"traffic":     {"connect"},

	"change secret": {"secret.write"},
	"secret change": {"secret.write"},
}

// alsoMeans has the further actions under which the log records what an action's name says. They differ only in who
// did it or who reported it, which somebody who searches for the action does not know yet.
var alsoMeans = map[audit.Action][]string{
	audit.ReadSecret:  {string(audit.RereadSecret), "admin.read_for_sync"},
	audit.WriteSecret: {"admin.put_secret"},
	audit.ListSecrets: {"admin.list_secrets"},
	audit.IssueX509:   {string(audit.MintX509)},
	audit.IssueJWT:    {string(audit.MintJWT)},
}

// Resolve returns the filter in the words of the records. An empty answer reads as "it never happened", so it warns of
// each part that cannot match. Such a part stays as it is: a newer member may know it.
func (f Filter) Resolve(now time.Time) (_ Filter, warnings []string) {
	warn := func(format string, args ...any) { warnings = append(warnings, fmt.Sprintf(format, args...)) }
	typed, known := f.Actions, newCatalogue()
	f.Actions = nil
	for _, text := range typed {
		found := known.actionsFor(text)
		if len(found) == 0 {
			found = []string{text}
			warn("unknown action %.60q matches no record. %s", text, known.actionAdvice(text))
		}
		f.Actions = append(f.Actions, found...)
	}
	for action, others := range alsoMeans {
		group, _, _ := strings.Cut(string(action), ".")
		if slices.Contains(f.Actions, string(action)) || slices.Contains(f.Actions, group+".") {
			f.Actions = append(f.Actions, others...)
		}
	}
	slices.Sort(f.Actions)
	f.Actions = slices.Compact(f.Actions)

	if outcome, ok := outcomeFor(f.Outcome); ok {
		f.Outcome = outcome
	} else {
		warn("unknown outcome %.60q matches no record. Use ok, refused, failed or attempted", f.Outcome)
	}
	undecided := f.Outcome == string(audit.Attempted) || f.Outcome == string(audit.Failed)
	if undecided && slices.Equal(f.Actions, []string{string(audit.Connect)}) {
		warn("connect records are always ok or refused, so the outcome %s matches none of them", f.Outcome)
	}
	f.Who, f.On = nameFor(f.Who), nameFor(f.On)
	for _, name := range []string{f.Who, f.On} {
		if strings.ContainsAny(name, "*?") {
			warn("wildcards are not supported, so %.60q is matched literally. Give part of the name instead", name)
		} else if strings.HasPrefix(strings.ToLower(name), "spiffe:") && !idStart.MatchString(name) {
			warn("no SPIFFE ID begins with %.60q. Use spiffe://TRUST_DOMAIN/PATH, with a lower-case domain", name)
		}
	}
	switch {
	case !f.Until.IsZero() && !f.Since.Before(f.Until):
		warn("the period ends at %s, which is not after its start, so no record matches",
			f.Until.UTC().Format(time.RFC3339))
	case f.Since.After(now):
		warn("the period starts in the future, at %s, so no record matches", f.Since.UTC().Format(time.RFC3339))
	}
	return f, warnings
}

func outcomeFor(text string) (string, bool) {
	word := strings.ToLower(strings.TrimSpace(text))
	for outcome, others := range outcomes {
		if word == string(outcome) || slices.Contains(others, word) {
			return string(outcome), true
		}
	}
	return "", word == ""
}

// actionsFor takes an action, the start of some with a dot or a star, or words that are all in their names.
func (known catalogue) actionsFor(text string) (found []string) {
	text = strings.ToLower(strings.TrimSpace(text))
	if slices.Contains(known, text) {
		return []string{text}
	}
	if start, starred := strings.CutSuffix(text, "*"); starred || strings.HasSuffix(text, ".") {
		for _, a := range known {
			if strings.HasPrefix(a, start) {
				found = append(found, a)
			}
		}
	}
	if wanted := wordsOf(text); len(found) == 0 && len(wanted) > 0 {
		found = slices.Clone(synonyms[strings.Join(wanted, " ")])
		for _, a := range known {
			has := wordsOf(a)
			if !slices.ContainsFunc(wanted, func(w string) bool { return !slices.Contains(has, w) }) {
				found = append(found, a)
			}
		}
	}
	return known.wholeGroups(found)
}

// wholeGroups replaces all actions of a group by its prefix, which also finds those that only a newer member knows.
func (known catalogue) wholeGroups(actions []string) (out []string) {
	partial := map[string]bool{}
	for _, a := range known {
		if group, _, _ := strings.Cut(a, "."); !slices.Contains(actions, a) {
			partial[group] = true
		}
	}
	for _, a := range actions {
		if group, _, dotted := strings.Cut(a, "."); dotted && !partial[group] {
			a = group + "."
		}
		out = append(out, a)
	}
	return slices.Compact(out)
}

// wordsOf splits a name, and takes the plural off its nouns and the past tense off its verbs.
func wordsOf(name string) []string {
	all := strings.FieldsFunc(name, func(c rune) bool { return !unicode.IsLetter(c) && !unicode.IsDigit(c) })
	for i, word := range all {
		if stem, ok := strings.CutSuffix(word, "ies"); ok {
			word = stem + "y"
		}
		all[i] = strings.TrimSuffix(word, "s")
		for verb, past := range pastTense {
			if word == past {
				all[i] = verb
			}
		}
	}
	return all
}

// actionAdvice names the actions of the group that the text begins with, or else the groups.
func (known catalogue) actionAdvice(text string) string {
	const most = 12
	var near, starts []string
	typed, _, _ := strings.Cut(strings.ToLower(text), ".")
	for _, a := range known {
		group, _, _ := strings.Cut(a, ".")
		if starts = append(starts, group); group == typed {
			near = append(near, a)
		}
	}
	if len(near) == 0 || len(near) > most {
		return "Use a keyword such as entry or ban, or one of " + strings.Join(slices.Compact(starts), ", ")
	}
	return "Use one of " + strings.Join(near, ", ")
}

var (
	// printedSerial is a serial number as OpenSSL and browsers print it. Eight groups of two are no usual IPv6 address.
	printedSerial = regexp.MustCompile(`^(?:serial=)?((?:[[:xdigit:]]{2}:){7,}[[:xdigit:]]{2}|[[:xdigit:]]{30,40})$`)
	printedUID    = regexp.MustCompile(`^(?:(?:the )?operator |(?:a )?local admin )?\(?uid[ =](\d+)\)?$`)
	idStart       = regexp.MustCompile(`^spiffe:(/|//[a-z0-9._-]*|//[a-z0-9._-]+/.*)?$`)
)

// nameFor returns a name as the records spell it.
func nameFor(text string) string {
	text = strings.TrimSpace(text)
	if m := printedSerial.FindStringSubmatch(text); m != nil {
		return cmp.Or(strings.TrimLeft(strings.ToLower(strings.ReplaceAll(m[1], ":", "")), "0"), text)
	}
	if m := printedUID.FindStringSubmatch(text); m != nil {
		return "uid " + m[1]
	}
	switch kind, name, _ := strings.Cut(text, " "); { // as Names.short prints them
	case name == "":
	case kind == "node" || kind == "person" && strings.Contains(name, "@"):
		return name
	case kind == "agent" || kind == "member" || kind == "person":
		return kind + "/" + name
	}
	return text
}
