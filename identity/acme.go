package identity

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// ACMEAccount lets ACME clients (RFC 8555) order X.509-SVIDs with one SPIFFE ID and some names. A client joins it
// by external account binding, and then has an account of its own in the protocol's sense: see ACMEClient.
type ACMEAccount struct {
	Name     string `json:"name"`
	SPIFFEID string `json:"spiffe_id"` // never changes
	ACMERules
	ACMEBinding
	Clients []ACMEClient `json:"clients,omitempty"`
	// LongestTTL is the highest TTL above MaxX509TTL that an update has lowered. Clients may still hold such
	// certificates.
	LongestTTL time.Duration `json:"longest_ttl,omitempty"`
	// Since is the revision at which the account was created, or last lost a client that has no Generation. A
	// certificate from before then that names only the account gives no access to secrets.
	Since    uint64 `json:"since,omitempty"`
	Revision uint64 `json:"revision,omitempty"`
}

// ACMERules are the parts of an account that an operator may change. The lists are sorted.
type ACMERules struct {
	DNSNames   []string      `json:"dns_names"`  // see MatchesDNS
	Challenges []string      `json:"challenges"` // ChallengeNone stands alone
	TTL        time.Duration `json:"ttl"`
	MaxClients int           `json:"max_clients"`
	ManagedBy  string        `json:"managed_by,omitempty"` // see Entry.ManagedBy

	IPAddresses []string `json:"ip_addresses,omitempty"` // that may be ordered (RFC 8738), in canonical form
	CommonName  string   `json:"common_name,omitempty"`  // of every certificate; empty: no subject
}

// ACMEBinding is the key with which clients join an account.
type ACMEBinding struct {
	KeyID string `json:"key_id,omitempty"` // empty: the account never had a key
	// SealedKey is the HMAC key; see ACMEKeyAD. It is erased when the last client has joined.
	SealedKey []byte `json:"sealed_key,omitempty"`
	// BySecurity says that every key by which a present client joined, and this one, went to the role security. Only
	// such an account gives a guarded ID.
	BySecurity bool `json:"by_security,omitempty"`
}

// ACMEClient is an account key that has joined an ACMEAccount.
type ACMEClient struct {
	ID          string    `json:"id"`         // the thumbprint (RFC 7638) of its first key, in base64url
	PublicKey   []byte    `json:"public_key"` // PKIX DER
	JoinedAt    time.Time `json:"joined_at"`
	Deactivated bool      `json:"deactivated,omitempty"`

	Generation uint64 `json:"generation,omitempty"`  // the revision at which it joined; 0: below level 5
	ChangedKey string `json:"changed_key,omitempty"` // the thumbprint of PublicKey after a rollover
	// SeenAt is a time at which it got a certificate, up to a week before the latest; zero: unknown.
	SeenAt time.Time `json:"seen_at,omitzero"`
	// Contact holds the URLs that it has given, from level 6 on. Nothing is sent to them.
	Contact []string `json:"contact,omitempty"`
}

// Thumbprint returns the thumbprint of the client's present key.
func (c *ACMEClient) Thumbprint() string { return cmp.Or(c.ChangedKey, c.ID) }

// acmeSilence exceeds the longest lifetime and the lag of SeenAt together.
const acmeSilence = 30 * 24 * time.Hour

// Silent reports whether the client has got no certificate for so long that a new client may take its place.
func (c *ACMEClient) Silent(now time.Time) bool {
	return !c.Deactivated && !c.SeenAt.IsZero() && now.Sub(c.SeenAt) > acmeSilence
}

// The ways in which a client proves control of a name.
const (
	ChallengeHTTP = "http-01"
	ChallengeDNS  = "dns-01"
	ChallengeALPN = "tls-alpn-01"
	ChallengeNone = "none" // the account's names need no proof
)

// Limits of ACME accounts. Every member keeps all of them in memory.
const (
	MaxACMEAccounts = 5000
	MaxACMEClients  = 100 // of one account
	MaxACMENames    = 100 // of one account; a certificate has at most MaxDNSNames
	// MaxACMETTL lets a client that looks at its certificates once a day miss a renewal.
	MaxACMETTL = 7 * 24 * time.Hour
)

// ACMEKeyAD returns the additional data of an account's sealed key.
func ACMEKeyAD(td spiffeid.TrustDomain, account string) []byte {
	return SealedAD(td, "acme_account", account, "key")
}

// Client returns the client with this ID, or nil.
func (a *ACMEAccount) Client(id string) *ACMEClient {
	if i := slices.IndexFunc(a.Clients, func(c ACMEClient) bool { return c.ID == id }); i >= 0 {
		return &a.Clients[i]
	}
	return nil
}

// ActiveClients counts the clients that are not deactivated. Only they count towards MaxClients.
func (a *ACMEAccount) ActiveClients() (n int) {
	for i := range a.Clients {
		if !a.Clients[i].Deactivated {
			n++
		}
	}
	return n
}

// Displaced returns the client that must go if another one joins now, or nil. In a full account, that is the one that
// has been silent longest. A deactivated client stays, so that its key is refused as such, until the list is full.
func (a *ACMEAccount) Displaced(now time.Time) (out *ACMEClient) {
	full := a.ActiveClients() >= a.MaxClients
	for i := range a.Clients {
		c := &a.Clients[i]
		mayGo := full && c.Silent(now) || !full && c.Deactivated && len(a.Clients) >= MaxACMEClients
		if mayGo && (out == nil || c.SeenAt.Before(out.SeenAt)) {
			out = c
		}
	}
	return out
}

// MatchesDNS reports whether the patterns cover a valid DNS name, or all names of another pattern. *.example.org covers
// itself and every name that is one label longer than example.org. **.example.org covers every longer name.
func MatchesDNS(patterns []string, name string) bool {
	_, parent, _ := strings.Cut(name, ".")
	return isDNSName(oneLevel(name)) && slices.ContainsFunc(patterns, func(p string) bool {
		if strings.HasPrefix(p, "**.") {
			return strings.HasSuffix(name, p[len("**"):])
		}
		return p == name || p == "*."+parent && oneLevel(name) == name
	})
}

// oneLevel turns **.example.org into *.example.org, and leaves other names as they are.
func oneLevel(pattern string) string {
	if strings.HasPrefix(pattern, "**.") {
		return pattern[1:]
	}
	return pattern
}

// CheckACMEAccount reports every fault of an account's name and rules, joined.
func CheckACMEAccount(a *ACMEAccount) error {
	var errs []error
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%w: "+format, append([]any{ErrInvalid}, args...)...))
	}
	if !isKubeName(a.Name) {
		bad("ACME account name %.100q must be at most 63 lower-case letters, digits, hyphens and dots, with a letter "+
			"or digit at each end", a.Name)
	}
	if _, err := spiffeid.FromString(a.SPIFFEID); err != nil {
		bad("--id %.200q: %v", a.SPIFFEID, err)
	}
	if n := len(a.DNSNames); n+len(a.IPAddresses) == 0 || n > MaxACMENames {
		bad("the ACME account has an invalid number of DNS names (%d). Give --dns 1 to %d times, or use only --ip",
			n, MaxACMENames)
	}
	for _, name := range a.DNSNames[:min(len(a.DNSNames), MaxACMENames)] {
		if _, err := netip.ParseAddr(name); err == nil {
			bad("--dns %q is an IP address: give it with --ip", name)
		} else if err := ParseDNSName(oneLevel(name)); err != nil {
			errs = append(errs, err)
		}
	}
	if _, err := ParseIPAddresses(a.IPAddresses); err != nil {
		errs = append(errs, err)
	}
	if a.CommonName != "" {
		errs = append(errs, ParseCommonName(a.CommonName))
	}
	unknown := func(c string) bool { return c != ChallengeHTTP && c != ChallengeDNS && c != ChallengeALPN }
	if !slices.Equal(a.Challenges, []string{ChallengeNone}) &&
		(len(a.Challenges) == 0 || slices.ContainsFunc(a.Challenges, unknown)) {
		bad(`--challenge %.100q must be one or more of http-01, dns-01 and tls-alpn-01, or only "none"`,
			strings.Join(a.Challenges, ","))
	}
	if len(a.IPAddresses) > 0 && slices.Equal(a.Challenges, []string{ChallengeDNS}) {
		bad("dns-01 cannot prove an IP address: also allow --challenge http-01 or tls-alpn-01")
	}
	if a.TTL < MinTTL || a.TTL > MaxACMETTL {
		bad("--ttl is %v: it must be from %v to %v", a.TTL, MinTTL, MaxACMETTL)
	}
	if a.MaxClients < 1 || a.MaxClients > MaxACMEClients {
		bad("--clients is %d: it must be from 1 to %d", a.MaxClients, MaxACMEClients)
	}
	checkManagedBy(a.ManagedBy, bad)
	return errors.Join(errs...)
}
