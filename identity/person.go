package identity

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/asn1"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// Limits of logins.
const (
	MaxRoleBindings   = 1000
	DefaultSessionTTL = time.Hour
	minSessionTTL     = time.Minute
	maxGroupBytes     = 512
	maxScopes         = 32
	maxPersonName     = 100
)

// Login makes a Provider one that people log in with. The provider's Audience is then the OAuth client ID, and its
// tokens prove no workload.
type Login struct {
	GroupsClaim string `json:"groups_claim"` // role bindings select its values
	NameClaim   string `json:"name_claim"`   // names the person in audit records, and decides nothing
	// Scopes are requested in addition to openid. Empty: the client chooses by the provider's discovery document.
	Scopes []string `json:"scopes,omitempty"`
	// SessionTTL is the lifetime of a person's SVID.
	SessionTTL time.Duration `json:"session_ttl"`
	// RedirectPort is the loopback port of the redirect URI. Zero: any free one.
	RedirectPort uint32 `json:"redirect_port,omitempty"`
	// ClientSecret is for a provider that demands one even of a desktop client. It is public. It needs level 5.
	ClientSecret string `json:"client_secret,omitempty"`
	// AllowNoNonce accepts ID tokens without a nonce although the issuer also signs for jobs. It needs level 5.
	AllowNoNonce bool `json:"allow_no_nonce,omitempty"`
}

var (
	scopeToken   = regexp.MustCompile(`^[!#-\[\]-~]{1,256}$`) // RFC 6749 section 3.3
	hostedDomain = regexp.MustCompile(`^[A-Za-z0-9][-A-Za-z0-9.]{0,252}$`)
	mailbox      = regexp.MustCompile(`^[!#-'+\--9=?A-Z^-~]{1,64}$`) // no *, which would not be a wildcard
)

func checkLogin(p *Provider, bad func(format string, args ...any)) error {
	l := p.Login
	if !IsHTTPS(p.Issuer) || strings.ContainsAny(p.Issuer, "?#") {
		bad("issuer %.100q must have the form https://HOST or https://HOST/PATH for people to log in",
			RedactURL(p.Issuer))
	}
	if p.Preset != "" || len(p.Claims) > 0 {
		bad("--preset and --claim are for workloads. Omit them for an identity provider that people log in with")
	}
	if l.SessionTTL < minSessionTTL || l.SessionTTL > MaxX509TTL {
		bad("--session-ttl %v must be from %v to %v", l.SessionTTL, minSessionTTL, MaxX509TTL)
	}
	if l.ClientSecret != "" && !scopeToken.MatchString(l.ClientSecret) {
		bad("--client-secret is invalid. It must be at most 256 characters, without spaces or quotes")
	}
	if l.RedirectPort > 65535 {
		bad("--redirect-port %d must be at most 65535", l.RedirectPort)
	}
	if len(l.Scopes) > maxScopes ||
		slices.ContainsFunc(l.Scopes, func(s string) bool { return !scopeToken.MatchString(s) }) {
		bad("--scope is invalid. It accepts at most %d OAuth scopes, such as groups, each without spaces or quotes",
			maxScopes)
	}
	return errors.Join(checkClaimName(l.GroupsClaim), checkClaimName(l.NameClaim))
}

// RoleBinding gives an admin role to the people who have a group, a hosted domain or an address at an identity
// provider. It needs level 4, and with Domain, Email or Scope level 5.
type RoleBinding struct {
	Name      string    `json:"name"`
	Provider  string    `json:"provider"`
	Group     string    `json:"group"` // a value of the provider's Login.GroupsClaim, compared exactly
	Role      AdminRole `json:"role"`
	ManagedBy string    `json:"managed_by,omitempty"` // see Entry.ManagedBy
	// Domain or Email takes the place of Group. Domain is the claim hd, and Email counts only if it is verified. Both
	// are compared without regard to ASCII case.
	Domain string `json:"domain,omitempty"`
	Email  string `json:"email,omitempty"`
	// Scope names the Scope to which Role is limited; empty: none.
	Scope string `json:"scope,omitempty"`
	// Since is the revision from which the binding has selected these people, for this scope; the store sets it.
	// Sessions rest on it, so a binding that is removed and added again revives none.
	Since    uint64 `json:"since,omitempty"`
	Revision uint64 `json:"revision,omitempty"`
}

// CheckRoleBinding reports every fault of a role binding, joined.
func CheckRoleBinding(b *RoleBinding) error {
	_, badRole := ParseAdminRole(string(b.Role))
	errs := []error{checkProviderName(b.Provider), badRole, checkScopedRole(b.Role, b.Scope)}
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%w: "+format, append([]any{ErrInvalid}, args...)...))
	}
	if !isKubeName(b.Name) {
		bad("role binding name %.100q must be at most 63 lower-case letters, digits, hyphens and dots, with a letter "+
			"or digit at each end", b.Name)
	}
	switch local, domain, _ := strings.Cut(b.Email, "@"); {
	case b.Group != "" && b.Domain+b.Email != "", b.Domain != "" && b.Email != "":
		bad("a role binding can have only one of a group, a domain and an email address. Create a separate binding " +
			"for each")
	case b.Domain != "":
		if !hostedDomain.MatchString(b.Domain) {
			bad("domain %.100q must be a Google Workspace domain, such as example.org", b.Domain)
		}
	case b.Email != "":
		if !mailbox.MatchString(local) || !hostedDomain.MatchString(domain) {
			bad("address %.100q must be a single email address, such as alice@example.org", b.Email)
		}
	case b.Group == "" || len(b.Group) > maxGroupBytes || Printable(b.Group) != b.Group:
		bad("group %.100q must be 1 to %d printable bytes, spelled exactly as in the identity provider's tokens",
			b.Group, maxGroupBytes)
	}
	checkManagedBy(b.ManagedBy, bad)
	return errors.Join(errs...)
}

// PersonID is the SPIFFE ID of a person who has logged in: /countersign/person/PROVIDER/NAME/HASH. The name is only for
// readers, and is altered to fit. The hash of the token's subject tells people apart.
func PersonID(td spiffeid.TrustDomain, provider, name, subject string) (spiffeid.ID, error) {
	name = strings.Map(func(c rune) rune {
		if isAlphanumeric(c) || c == '.' || c == '-' {
			return c
		}
		return '_'
	}, strings.ReplaceAll(name, "@", "_at_"))
	if name = name[:min(len(name), maxPersonName)]; strings.Trim(name, ".") == "" {
		name = "_"
	}
	sum := sha256.Sum256([]byte(subject))
	return spiffeid.FromSegments(td, ReservedPath, "person", provider, name, hex.EncodeToString(sum[:8]))
}

// IsPerson reports whether the ID has the form of PersonID.
func IsPerson(id spiffeid.ID) bool { return hasPrefix(id.Path(), "/"+ReservedPath+"/person/") }

// AdminOnlyOID names a critical extension that every person's SVID has, and no other. RFC 5280 section 4.2 makes a
// verifier refuse a critical extension that it does not know. So a proxy, a database or a federated partner does not
// take a person for a workload, even if it admits the whole trust domain. The arc is the one that Microsoft has set
// aside for OIDs that are made from a random GUID.
func AdminOnlyOID() asn1.ObjectIdentifier {
	return asn1.ObjectIdentifier{1, 2, 840, 113556, 1, 8000, 2554, 40722, 7361, 52190, 18043, 41877, 9113620, 3470159}
}

// AcceptAdminOnly returns a copy of the certificate in which AdminOnlyOID counts as handled.
func AcceptAdminOnly(c *x509.Certificate) *x509.Certificate {
	handled := *c
	handled.UnhandledCriticalExtensions = slices.DeleteFunc(slices.Clone(c.UnhandledCriticalExtensions),
		AdminOnlyOID().Equal)
	return &handled
}
