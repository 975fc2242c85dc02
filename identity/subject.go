package identity

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// Limits of the names that an X.509-SVID has beside its SPIFFE ID.
const (
	MaxCommonName  = 64 // RFC 5280 appendix A.1, ub-common-name
	MaxIPAddresses = 16
)

// ParseCommonName accepts 1 to MaxCommonName letters, digits and . - _ : @. Programs compare a subject in a text form
// of their own, where other characters could start another attribute, need escaping, or be a wildcard.
func ParseCommonName(s string) error {
	if s == "" || len(s) > MaxCommonName {
		return fmt.Errorf("%w: common name %.80q must be 1 to %d bytes long, not %d",
			ErrInvalid, s, MaxCommonName, len(s))
	}
	for _, r := range s {
		if !isAlphanumeric(r) && !strings.ContainsRune(".-_:@", r) {
			return fmt.Errorf("%w: common name %q has the character %q, which a program could misread in the "+
				"subject: use letters, digits and . - _ : @", ErrInvalid, s, r)
		}
	}
	return nil
}

func isAlphanumeric(r rune) bool {
	return 'a' <= r && r <= 'z' || 'A' <= r && r <= 'Z' || '0' <= r && r <= '9'
}

// ExpandCommonName fills a common name template and checks the result.
func ExpandCommonName(template string, sel []Selector) (string, error) {
	t, err := ParseTemplate(template)
	if err != nil {
		return "", err
	}
	name, err := t.Expand(sel)
	if err != nil {
		return "", err
	}
	return name, ParseCommonName(name)
}

// ParseIPAddresses accepts at most MaxIPAddresses addresses that a client can dial, and drops repetitions.
func ParseIPAddresses(in []string) ([]netip.Addr, error) {
	if len(in) > MaxIPAddresses {
		return nil, fmt.Errorf("%w: too many IP addresses (%d, the limit is %d)", ErrInvalid, len(in), MaxIPAddresses)
	}
	var out []netip.Addr
	for _, s := range in {
		a, err := netip.ParseAddr(s)
		if err != nil || a.Zone() != "" || a.Is4In6() || a.IsUnspecified() || a.IsMulticast() {
			return nil, fmt.Errorf("%w: IP address %.80q must be the address of a single host, such as 10.0.0.7 or "+
				"fd00::7, without a mask, port, zone or placeholder", ErrInvalid, s)
		}
		if !slices.Contains(out, a) {
			out = append(out, a)
		}
	}
	return out, nil
}

// HasSubject reports whether the entry uses a field for common names or IP addresses. Those need level 3.
func (e *Entry) HasSubject() bool {
	return e.CommonName != "" || len(e.IPAddresses) > 0 || e.AllowChosenNames
}

// FixedCommonName returns the common name if the selectors make it the same for every workload, and otherwise "".
func (e *Entry) FixedCommonName() string {
	if e.CommonName == "" {
		return ""
	}
	name, err := ExpandCommonName(e.CommonName, e.Selectors)
	if err != nil {
		return ""
	}
	return name
}

// ProcessesOnly reports whether an entry is for host processes: it has a selector that an agent asserts, and none that
// a pod proves. A pod must not match it. Its image determines its user IDs and paths, so any image could pose as a host
// daemon.
func (e *Entry) ProcessesOnly() bool {
	asserted := false
	for _, s := range e.Selectors {
		if strings.HasPrefix(string(s), "k8s:") {
			return false
		}
		asserted = asserted || !s.Proven()
	}
	return asserted
}

func (e *Entry) selects(names ...string) bool {
	return slices.ContainsFunc(e.Selectors, func(s Selector) bool {
		name, _ := s.placeholder()
		return slices.Contains(names, name)
	})
}

// checkSubject refuses what would fail for every workload, and names that a workload's owner could choose.
func checkSubject(e *Entry) error {
	_, errIP := ParseIPAddresses(e.IPAddresses)
	t, err := ParseTemplate(e.CommonName)
	if err == nil && e.CommonName != "" {
		// The shortest name that any workload could get.
		sel := slices.DeleteFunc(sample(t), func(s Selector) bool {
			name, _ := s.placeholder()
			return e.selects(name)
		})
		_, err = ExpandCommonName(e.CommonName, append(sel, e.Selectors...))
	}
	if err := errors.Join(err, errIP); err != nil || e.AllowChosenNames {
		return err
	}
	if why := e.chosen(t); why != "" {
		return fmt.Errorf("%w: %s. To accept the risk instead, use --allow-chosen-names", ErrInvalid, why)
	}
	return nil
}

// chosen says how a workload's owner could obtain a common name or address that is meant for another, or returns "".
func (e *Entry) chosen(commonName Template) string {
	var open, between []string // the placeholders that the selectors leave open, and the text around them
	text := ""
	for _, p := range commonName.parts {
		switch {
		case p.name == "":
			text += p.literal
		case e.selects(p.name):
			text += "x"
		default:
			open, between, text = append(open, p.name), append(between, text), ""
		}
	}
	if len(open) > 0 && !strings.ContainsFunc(between[0]+text, isAlphanumeric) {
		return fmt.Sprintf("anyone who controls {%s} could get any common name, even postgres or root. Add a "+
			"selector that fixes this value, or begin the name with fixed text, such as app_%s", open[0], commonName)
	}
	// A namespace's labels are not its tenant's to set, so they select namespaces as its name does.
	if e.ProcessesOnly() || e.NamesProvider() ||
		e.selects("k8s:ns", "k8s:pod-uid", SelectorNSLabel, SelectorNSLabelKey) {
		return ""
	}
	const anyNamespace = "a pod in any namespace could match this entry and get "
	if len(e.IPAddresses) > 0 {
		return anyNamespace + "a certificate for its IP addresses. Add the selector k8s:ns:NAME, or unix:user:NAME " +
			"for a process"
	}
	// A namespace's name has only letters, digits and hyphens, so any other character ends it.
	apart := func(s string) bool { return strings.ContainsAny(s, "._:@") }
	switch last := len(open) - 1; {
	case e.CommonName == "":
	case last >= 0 && open[0] == "k8s:ns" && (last == 0 || apart(between[1])):
	case last > 0 && open[last] == "k8s:ns" && apart(between[last]):
	default:
		return anyNamespace + "another workload's common name. Add the selector k8s:ns:NAME (unix:user:NAME for a " +
			"process), or make the namespace a separate part of the name, as in app_{k8s:ns}_{k8s:sa}"
	}
	return ""
}

// CheckAllowedSubjects checks an operator's list of what resources may ask for: common name templates, and ranges of
// IP addresses.
func CheckAllowedSubjects(list []string) error {
	var errs []error
	for _, s := range list {
		if _, err := netip.ParsePrefix(s); err == nil {
			continue
		}
		if _, err := netip.ParseAddr(s); err == nil || s == "" || strings.Contains(s, "/") {
			errs = append(errs, fmt.Errorf("%w: %.80q must be a common name template or a CIDR range, such as "+
				"10.0.0.7/32",
				ErrInvalid, s))
			continue
		}
		errs = append(errs, checkSubject(&Entry{CommonName: s, AllowChosenNames: true}))
	}
	return errors.Join(errs...)
}
