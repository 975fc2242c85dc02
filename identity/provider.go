package identity

import (
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// The selectors that a token of an identity provider proves.
const (
	SelectorProvider = "idp:name"
	SelectorClaim    = "idp:claim" // NAME:VALUE
	// selectorRegistration holds Provider.Since. Members add it to a workload's selectors; no entry can name it.
	selectorRegistration = "idp:registration"
)

// Limits of identity providers.
const (
	MaxProviders   = 1000
	MaxClaimValues = 120 // of one token, and of a provider's conditions and claims
	DefaultOutlive = time.Hour
	maxURLBytes    = 1 << 10
)

// Provider is an OpenID Connect issuer whose tokens prove workloads, such as a CI system or a cloud, or with which
// people log in. It needs level 4.
type Provider struct {
	Name     string `json:"name"`
	Issuer   string `json:"issuer"`   // the exact iss of its tokens; see Overlaps
	Audience string `json:"audience"` // the audience that tokens must have
	Preset   string `json:"preset,omitempty"`
	// JWKS is a key set held offline, and JWKSURL is where to fetch one. With neither, members use discovery.
	JWKS    []byte `json:"jwks,omitempty"`
	JWKSURL string `json:"jwks_url,omitempty"`
	CAPEM   []byte `json:"ca_pem,omitempty"` // trusted for fetching; empty: the system's roots
	// Require holds sorted conditions, CLAIM=VALUE. For each claim in them, a token must have one of its values.
	Require []string `json:"require,omitempty"`
	// Claims become selectors, in addition to sub and those in Require. Empty: all claims do.
	Claims []string `json:"claims,omitempty"`
	// Outlive is how long an SVID or a database login may last after the expiry of the token that it was issued for.
	Outlive time.Duration `json:"outlive,omitempty"`
	Login   *Login        `json:"login,omitempty"` // nil: its tokens prove workloads
	// Agents lets the virtual machines of a cloud join as agents by their tokens. It needs that cloud's preset.
	Agents    bool   `json:"agents,omitempty"`
	ManagedBy string `json:"managed_by,omitempty"` // see Entry.ManagedBy
	// Since identifies this registration, by the revision at which it began; the store sets it. What was issued rests
	// on it.
	Since    uint64 `json:"since,omitempty"`
	Revision uint64 `json:"revision,omitempty"`
}

// Continues reports whether a provider that replaces old admits the same workloads, so that what they hold stays valid.
func (p *Provider) Continues(old *Provider) bool {
	return p.Issuer == old.Issuer && p.Audience == old.Audience && slices.Equal(p.Require, old.Require) &&
		(p.Login == nil) == (old.Login == nil) && (p.Login == nil || p.Login.continues(old.Login))
}

// continues is false once a nonce is needed again, because a job may have logged in without one.
func (l *Login) continues(old *Login) bool {
	return l.GroupsClaim == old.GroupsClaim && (l.AllowNoNonce || !old.AllowNoNonce)
}

// Overlaps reports whether a token could belong to both providers. An issuer may have one provider for workloads and
// one for people, with different audiences.
func (p *Provider) Overlaps(o *Provider) bool {
	return p.Issuer == o.Issuer && ((p.Login == nil) == (o.Login == nil) || p.Audience == o.Audience)
}

// Selectors returns those that every token of this registration proves.
func (p *Provider) Selectors() []Selector {
	return []Selector{
		Selector(SelectorProvider + ":" + p.Name),
		Selector(selectorRegistration + ":" + strconv.FormatUint(p.Since, 10)),
	}
}

// ProviderOf returns the provider that selectors name, or "". For a workload's selectors, since is Provider.Since.
func ProviderOf(sel []Selector) (name string, since uint64) {
	for _, s := range sel {
		if v, ok := strings.CutPrefix(string(s), SelectorProvider+":"); ok {
			name = v
		} else if v, ok := strings.CutPrefix(string(s), selectorRegistration+":"); ok {
			since, _ = strconv.ParseUint(v, 10, 64) // no registration has 0
		}
	}
	return name, since
}

// OfProvider reports whether only a provider's token can prove the selector.
func (s Selector) OfProvider() bool { return strings.HasPrefix(string(s), "idp:") }

// NamesProvider reports whether the entry is for tokens of an identity provider.
func (e *Entry) NamesProvider() bool { return slices.ContainsFunc(e.Selectors, Selector.OfProvider) }

// EscapeClaim returns a JSON key as a part of a claim's name, in which dots separate the keys of nested objects. Bytes
// other than letters, digits, '_', '-' and '/' become %XX, so different claims never have the same name.
func EscapeClaim(key string) string {
	var b strings.Builder
	for _, c := range []byte(key) {
		if isAlphanumeric(rune(c)) || c == '_' || c == '-' || c == '/' {
			b.WriteByte(c)
		} else {
			fmt.Fprintf(&b, "%%%02X", c)
		}
	}
	return b.String()
}

var claimName = regexp.MustCompile(`^([-A-Za-z0-9_/]|%[0-9A-F]{2})+(\.([-A-Za-z0-9_/]|%[0-9A-F]{2})+)*$`)

// IsTokenClaim reports whether a claim describes the token instead of the workload. Those never become selectors.
func IsTokenClaim(name string) bool {
	return slices.Contains([]string{
		"iss", "aud", "exp", "nbf", "iat", "jti", "nonce", "at_hash", "c_hash", "auth_time",
	}, name)
}

func checkClaimName(name string) error {
	switch {
	case len(name) > MaxSelectorBytes || !claimName.MatchString(name):
		return fmt.Errorf("%w: claim name %.100q is not valid. Use a name such as repository_id. Separate nested "+
			"keys with dots, and write a colon or dot within a key as %%3A or %%2E", ErrInvalid, name)
	case IsTokenClaim(name):
		return fmt.Errorf("%w: the claim %s cannot be used to select workloads, because it describes the token itself",
			ErrInvalid, name)
	}
	return nil
}

// checkProviderSelector checks the value of an idp: selector, because a misspelt one would never match.
func checkProviderSelector(name, value string) error {
	switch name {
	case SelectorProvider:
		return checkProviderName(value)
	case SelectorClaim:
		claim, v, _ := strings.Cut(value, ":")
		if v == "" {
			return fmt.Errorf("%w: expected %s:NAME:VALUE, such as %s:repository:acme/shop", ErrInvalid, name, name)
		}
		return checkClaimName(claim)
	}
	return nil
}

func checkProviderName(name string) error {
	if !isKubeName(name) {
		return fmt.Errorf("%w: provider name %.100q must be at most 63 lower-case letters, digits, hyphens and dots, "+
			"with a letter or digit at each end", ErrInvalid, name)
	}
	return nil
}

// CheckProvider reports every fault of a provider's registration, joined. It does not parse keys or certificates.
func CheckProvider(p *Provider) error {
	errs := []error{checkProviderName(p.Name)}
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%w: "+format, append([]any{ErrInvalid}, args...)...))
	}
	switch discovery := len(p.JWKS) == 0 && p.JWKSURL == ""; {
	case p.Issuer == "" || len(p.Issuer) > maxURLBytes || Printable(p.Issuer) != p.Issuer:
		bad("--issuer is missing or invalid. Use the exact iss claim of the provider's tokens, such as " +
			"https://ci.example.org")
	case discovery && (!IsHTTPS(p.Issuer) || strings.ContainsAny(p.Issuer, "?#")):
		bad("issuer %q must have the form https://HOST or https://HOST/PATH for OIDC discovery. For any other "+
			"issuer, use --jwks-file",
			RedactURL(p.Issuer))
	}
	if p.Audience == "" || len(p.Audience) > MaxAudienceBytes || Printable(p.Audience) != p.Audience {
		bad("--audience is missing or invalid. Use the aud claim of the provider's tokens, such as countersign")
	}
	if len(p.JWKS) > 0 && (p.JWKSURL != "" || len(p.CAPEM) > 0) {
		bad("--jwks-file cannot be combined with --jwks-url or --ca-file")
	}
	if p.JWKSURL != "" && !IsHTTPS(p.JWKSURL) {
		bad("JWKS URL %q must have the form https://HOST/PATH, without a user or password", RedactURL(p.JWKSURL))
	}
	if p.Agents && !slices.Contains([]string{"aws", "gcp", "azure"}, p.Preset) {
		bad("--agents needs --preset aws, gcp or azure, because only those providers' tokens identify a machine")
	}
	if p.Outlive < 0 || p.Outlive > MaxX509TTL {
		bad("--outlive %v must be from 0 to %v. It sets how long an SVID may last after the identity provider's "+
			"token has expired", p.Outlive, MaxX509TTL)
	}
	if p.Login != nil {
		err := checkLogin(p, bad)
		errs = append(errs, err)
	}
	if n := len(p.Require) + len(p.Claims); n > MaxClaimValues {
		bad("too many --require and --claim values (%d, the limit is %d)", n, MaxClaimValues)
		return errors.Join(errs...)
	}
	for _, r := range p.Require {
		claim, value, _ := strings.Cut(r, "=")
		if value == "" {
			bad("--require %.100q must have the form CLAIM=VALUE, such as repository_owner_id=4711", r)
		} else if err := checkClaimName(claim); err != nil {
			errs = append(errs, err)
		} else {
			_, err := ParseSelector(SelectorClaim + ":" + claim + ":" + value)
			errs = append(errs, err)
		}
	}
	for _, claim := range p.Claims {
		errs = append(errs, checkClaimName(claim))
	}
	return errors.Join(errs...)
}

// IsHTTPS reports whether s is an https URL with a host, and without user and password.
func IsHTTPS(s string) bool {
	u, err := url.Parse(s)
	return err == nil && len(s) <= maxURLBytes && u.Scheme == "https" && u.Hostname() != "" && u.User == nil
}

// checkProviderEntry keeps the entries for providers' tokens apart from all others.
func checkProviderEntry(e *Entry, bad func(format string, args ...any)) {
	provided, providers := e.NamesProvider(), 0
	for _, s := range e.Selectors {
		if s.Name() == SelectorProvider {
			providers++
		} else if provided && !s.OfProvider() {
			bad("identity provider selectors (\"idp:...\") cannot be combined with %s, because an identity "+
				"provider's token can never match that selector", s)
		}
	}
	if provided && providers != 1 {
		bad("an entry with \"idp:...\" selectors must name exactly one identity provider, with the selector %s:NAME",
			SelectorProvider)
	}
	if provided && (e.Downstream || e.KeepDefault != "") {
		bad("an entry with identity provider selectors (\"idp:...\") cannot use --downstream or --keep-default")
	}
	for i, text := range append([]string{e.SPIFFEID, e.CommonName}, e.DNSNames...) {
		t, _ := ParseTemplate(text) // other checks report its error
		open := ""                  // the last placeholder, until a separator follows it
		for _, p := range t.parts {
			switch {
			case p.name == "":
				if i == 0 && strings.Contains(p.literal, "/") {
					open = ""
				}
			case Selector(p.name).OfProvider() != provided:
				bad("template %q uses {%s}, which this entry cannot fill in. An entry with \"idp:\" selectors can "+
					"use only \"idp:\" placeholders. Other entries cannot use them",
					text, p.name)
			case !strings.HasPrefix(p.name, SelectorClaim+":"):
			case open != "":
				// A claim may hold every other character of an ID, so only a slash keeps two apart.
				bad("template %q is ambiguous. Different values of {%s} and {%s} could give the same name. In a "+
					"SPIFFE ID, put '/' between the placeholders. In other names, use only one placeholder",
					text, open, p.name)
			default:
				open = p.name
			}
		}
	}
}

// looseProvider is Entry.Loose for an entry that names a provider. Only the role security adds providers, and no
// operator can make their tokens.
func (e *Entry) looseProvider() string {
	if slices.ContainsFunc(e.Selectors, func(s Selector) bool { return s.Name() == SelectorClaim }) {
		return ""
	}
	return "every token of the identity provider would match the entry. Add the selector idp:claim:NAME:VALUE"
}

// placeholder returns the name by which templates refer to the selector, and the value that it gives them.
func (s Selector) placeholder() (name, value string) {
	name, value, _ = s.cut()
	if name == SelectorClaim {
		claim, v, _ := strings.Cut(value, ":")
		return string(s[:len(name)+1+len(claim)]), v
	}
	return name, value
}
