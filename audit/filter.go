package audit

import (
	"bytes"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// Filter selects records. An empty field matches every record.
type Filter struct {
	Since, Until time.Time // Until is not included
	Actions      []Action  // one that ends with "." selects all that begin with it
	Outcome      Outcome
	// Who is a substring of the caller's ID, serial, uid or address, or of the workload or person that it acted for.
	Who string
	// Subject is a substring of a subject, the entry or the request ID, or the whole detail agent_name. A whole SPIFFE
	// ID also selects its own calls, and the admins' records about a pattern or a template that covers it.
	Subject  string
	Identity string // the caller's ID or a subject, exactly
	// WhoAlso and SubjectAlso are other texts for Who and Subject, such as the agents' IDs on a node of that name.
	// They are looked for in the IDs of actors and subjects.
	WhoAlso, SubjectAlso []string
}

// empty reports whether the filter matches every line, so that lines need not be parsed.
func (f *Filter) empty() bool { return !f.hasPeriod() && f.onlyPeriod() }

// onlyPeriod reports whether the filter matches every line of its period.
func (f *Filter) onlyPeriod() bool {
	return len(f.Actions) == 0 && f.Outcome == "" && f.Who == "" && f.Subject == "" && f.Identity == ""
}

func (f *Filter) selectsAction(action Action) bool {
	return len(f.Actions) == 0 || slices.ContainsFunc(f.Actions, func(a Action) bool {
		return action == a || (strings.HasSuffix(string(a), ".") && strings.HasPrefix(string(action), string(a)))
	})
}

// Match reports whether the filter selects a record.
func (f *Filter) Match(r *Record) bool {
	if !f.inPeriod(r.Time) && !f.reportedLate(r) {
		return false
	}
	if !f.selectsAction(r.Action) || (f.Outcome != "" && r.Outcome != f.Outcome) {
		return false
	}
	if f.Identity != "" && r.Who.ID != f.Identity && !slices.Contains(r.Subjects, f.Identity) {
		return false
	}
	part := func(of string) func(string) bool { return func(s string) bool { return strings.Contains(s, of) } }
	didIt := func(who string) bool { return slices.ContainsFunc(r.actors(), part(who)) }
	if f.Who != "" && !didIt(f.Who) && !slices.ContainsFunc(f.WhoAlso, didIt) && !r.hasUID(f.Who) &&
		!hasSerial(r.Who.Serial, f.Who) {
		return false
	}
	if slices.ContainsFunc(f.SubjectAlso, func(s string) bool {
		return strings.Contains(r.Who.ID, s) || slices.ContainsFunc(r.Subjects, part(s))
	}) {
		return true
	}
	return f.Subject == "" || slices.ContainsFunc(r.Subjects, part(f.Subject)) ||
		slices.ContainsFunc(r.Workload, part(f.Subject)) || r.Details.Get("agent_name") == f.Subject ||
		slices.ContainsFunc([]string{r.Entry, r.Serial}, part(f.Subject)) || hasRequest(r.RequestID, f.Subject) ||
		r.Who.ID == f.Subject || f.coveredBy(r) || hasSerial(r.Serial, f.Subject)
}

// hasRequest reports whether a text is a part of a request ID. The number after the hyphen must be whole, because the
// request RUN-5 has nothing to do with RUN-50.
func hasRequest(id, text string) bool {
	if _, number, _ := strings.Cut(text, "-"); number != "" {
		return strings.HasSuffix(id, text)
	}
	return strings.Contains(id, text)
}

// hasUID reports whether a text such as "uid 0" names the user who acted.
func (e *Event) hasUID(text string) bool {
	uid, ok := strings.CutPrefix(text, "uid ")
	return ok && uid != "" &&
		(e.Who.UID == uid || e.Details.Get(LoginUIDKey) == uid || slices.Contains(e.Workload, "unix:uid:"+uid))
}

var printedDigits = regexp.MustCompile(`^(?:[[:xdigit:]]{6,}|[[:xdigit:]]{2}(?::[[:xdigit:]]{2}){2,})$`)

// serialPart spells a part of a serial number as the records do. It is empty for any other text.
func serialPart(text string) string {
	if !printedDigits.MatchString(text) {
		return ""
	}
	return strings.ToLower(strings.ReplaceAll(text, ":", ""))
}

func hasSerial(serial, text string) bool {
	part := serialPart(text)
	return part != "" && strings.Contains(serial, part)
}

// spellings returns a text, the one that it has as a part of a serial number, and its other spellings.
func spellings(text string, others []string) []string {
	all := slices.Compact(append([]string{text}, others...))
	if part := serialPart(text); part != "" && part != text {
		return append(all, part)
	}
	return all
}

// actors returns all that names who acted. The caller of many actions is an agent that speaks for a workload, or a
// guest who gets its name from the action.
func (e *Event) actors() []string {
	names := []string{e.Who.ID, e.Who.Serial, e.Who.Address, e.Who.UID, e.Who.Kind, e.Details.Get(LoginUIDKey)}
	switch group, _, _ := strings.Cut(string(e.Action), "."); {
	case e.Action == Connect && len(e.Subjects) == 2:
		names = append(names, e.Subjects[0])
	case e.Who.Kind == "operator" || e.Who.Kind == "admin" || e.Who.Kind == "self":
	case group == "issue" || group == "secret" || group == "database" || group == "acme" || e.Action == AttestNode:
		for _, s := range e.Subjects {
			if strings.HasPrefix(s, scheme) {
				names = append(names, s)
			}
		}
	}
	return append(names, e.Workload...)
}

// coveredBy reports whether an admin's record names a pattern or a template that covers the filter's SPIFFE ID. In
// other records a star stands for names that were folded, and says nothing about this one.
func (f *Filter) coveredBy(r *Record) bool {
	return strings.HasPrefix(string(r.Action), "admin.") && slices.ContainsFunc(r.Subjects, func(s string) bool {
		return strings.ContainsAny(s, "*{") && f.wantsID() &&
			(identity.Pattern(s).Matches(f.Subject) || identity.MayGive(s, nil, identity.Pattern(f.Subject)))
	})
}

func (f *Filter) wantsID() bool {
	id, err := spiffeid.FromString(f.Subject)
	return err == nil && id.Path() != ""
}

// prefilter returns a test that rules out most lines, and whole blocks of lines, at a small part of the cost of parsing
// them.
func (f *Filter) prefilter() func(lines []byte) bool { return f.prefilterFor(f.wantsID()) }

// prefilterFor is prefilter. Without patterns, it is only for lines among which no admin's record names one.
func (f *Filter) prefilterFor(patterns bool) func(lines []byte) bool {
	id, outcome := needle(f.Identity), needle(string(f.Outcome))
	who, subject := needles(spellings(f.Who, f.WhoAlso)), needles(spellings(f.Subject, f.SubjectAlso))
	actions := needles(f.Actions)

	// Names come first, because they rule out the most.
	return func(b []byte) bool {
		return bytes.Contains(b, id) && containsAny(b, who) &&
			(containsAny(b, subject) || (patterns && namesPattern(b))) &&
			bytes.Contains(b, outcome) && (len(actions) == 0 || containsAny(b, actions))
	}
}

func containsAny(b []byte, needles [][]byte) bool {
	return slices.ContainsFunc(needles, func(n []byte) bool { return bytes.Contains(b, n) })
}

func needles[T ~string](texts []T) (all [][]byte) {
	for _, s := range texts {
		all = append(all, needle(string(s)))
	}
	return all
}

// needle returns a text that every line with s contains. It is short, which is what bytes.Index is fast at.
func needle(s string) []byte {
	if strings.ContainsFunc(s, func(c rune) bool { return c <= ' ' || c > '~' || c == '"' || c == '\\' }) {
		return nil // a line may have it escaped
	}
	return []byte(s[max(0, len(s)-31):])
}

// namesPattern reports whether an admin's record among the lines may have a pattern or a template as a subject.
func namesPattern(lines []byte) bool {
	for {
		_, rest, found := bytes.Cut(lines, []byte(`"action":"admin.`))
		if !found {
			return false
		}
		var line []byte
		line, lines, _ = bytes.Cut(rest, []byte{'\n'})
		_, on, _ := bytes.Cut(line, []byte(`"on":[`))
		if on, _, _ = bytes.Cut(on, []byte(`"]`)); bytes.ContainsAny(on, "*{") {
			return true
		}
	}
}
