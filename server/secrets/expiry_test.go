package secrets

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/secrets/secretcache"
	"countersign.io/countersign/store/storetest"
)

const (
	day  = 24 * time.Hour
	home = "spiffe://example.org"
)

// fixedState is a state and a clock that do not change.
type fixedState struct {
	*storetest.State
	Clock
	secrets  []*secret.Secret
	policies []secret.Policy
}

func (f *fixedState) Latest() time.Time               { return time.Unix(2e9, 0) }
func (f *fixedState) SecretUsage() secret.Usage       { return secret.Usage{Secrets: len(f.secrets)} }
func (f *fixedState) SecretPolicies() []secret.Policy { return f.policies }

// Secrets returns pages of one secret.
func (f *fixedState) Secrets(_, after string, _ int) ([]*secret.Secret, string, error) {
	for _, s := range f.secrets {
		if s.Name > after {
			return []*secret.Secret{s}, s.Name, nil
		}
	}
	return nil, "", nil
}

func (f *fixedState) DecideSecret(ids []string, name string, c secret.Capability) secret.Decision {
	return secret.NewPolicies(f.policies...).Decide(ids, name, c)
}

// add must be called in the order of names. Each secret also gets an older version that is about to expire.
func (f *fixedState) add(name string, life, left time.Duration) {
	now := f.Latest()
	older := secret.Version{CreatedAt: now.Add(-999 * day), ExpiresAt: now.Add(time.Minute)}
	newest := secret.Version{CreatedAt: now.Add(left - life)}
	if life > 0 {
		newest.ExpiresAt = now.Add(left)
	}
	f.secrets = append(f.secrets, &secret.Secret{Name: name, Versions: []secret.Version{older, newest}})
}

func (f *fixedState) service() *Service {
	self := peers.Self{TrustDomain: spiffeid.RequireTrustDomainFromString(home), Now: f.Latest}
	return New(Config{
		Self: self, State: f, Clock: f, Copies: secretcache.New(secretcache.Config{Self: self, Cluster: alone{}}),
		Planner: effects.New(effects.Config{Self: self, State: withoutPolicies{}}),
	})
}

// alone is a cluster without other members.
type alone struct{ peers.Asked }

func (alone) Members() []peers.MemberStatus { return nil }

// withoutPolicies leaves the findings about policies to the tests of package effects.
type withoutPolicies struct{ effects.State }

func (withoutPolicies) SecretPolicies() []secret.Policy { return nil }

// examine returns one line for each finding.
func (f *fixedState) examine(ctx context.Context) (text string, x checks.Report) {
	f.service().Examine(ctx, &x)
	for _, found := range x.Findings {
		text += fmt.Sprintf("%s %s: %s\n", found.Severity, found.Where, found.What)
	}
	return text, x
}

func allowRead(prefix string, id identity.Pattern) secret.Policy {
	return secret.Policy{Prefix: prefix, ID: id, Can: []secret.Capability{secret.Read}}
}

func denyRead(prefix string, id identity.Pattern) secret.Policy {
	p := allowRead(prefix, id)
	p.Deny = true
	return p
}

func TestExpiryThresholds(t *testing.T) {
	for _, c := range []struct {
		life, left     time.Duration
		severity, says string
	}{
		{0, 0, "", ""},
		{30 * day, 6*day + time.Second, "", ""},
		{30 * day, 6 * day, checks.Warning, "expires in 6 days"},
		{365 * day, 14*day + time.Second, "", ""},
		{365 * day, 14 * day, checks.Warning, "expires in 14 days"},
		{7 * day, time.Hour, checks.Warning, "expires in 1 hour"},
		{7*day - time.Second, time.Hour, checks.Notice, "expires in 1 hour"},
		{day, 5 * time.Hour, "", ""},
		{30 * day, 0, checks.Notice, "has expired"},
	} {
		f := &fixedState{policies: []secret.Policy{allowRead("shop/", home+"/web")}}
		f.add("shop/key", c.life, c.left)
		got, x := f.examine(t.Context())
		if severity, _, _ := strings.Cut(got, " "); severity != c.severity || !strings.Contains(got, c.says) {
			t.Errorf("with %v of %v left, got %q, want severity %q and %q", c.left, c.life, got, c.severity, c.says)
		}
		for _, found := range x.Findings {
			if found.Subject.GetKind() != place.KindSecret || found.Subject.GetKey() != "shop/key" {
				t.Errorf("the subject is %v, want the secret shop/key", found.Subject)
			}
		}
	}
}

func TestExpiryNeedsAReader(t *testing.T) {
	all := allowRead("shop/", home+"/*")
	guard := secret.Policy{Prefix: "shop/", ID: home + "/job", Can: []secret.Capability{secret.Write}, Guarded: true}
	for name, c := range map[string]struct {
		policies []secret.Policy
		want     int
	}{
		"no policy":       {nil, 0},
		"exact name":      {[]secret.Policy{allowRead("shop/pay/key", home+"/web")}, 1},
		"all secrets":     {[]secret.Policy{allowRead("/", home+"/web")}, 1},
		"another prefix":  {[]secret.Policy{allowRead("shop/pay", home+"/web")}, 0},
		"only a writer":   {[]secret.Policy{guard}, 0},
		"behind a guard":  {[]secret.Policy{all, guard}, 0},
		"some are denied": {[]secret.Policy{all, denyRead("shop/pay/", home+"/web")}, 1},
		"all are denied":  {[]secret.Policy{all, denyRead("shop/pay/", home+"/*")}, 0},
		"only a partner":  {[]secret.Policy{allowRead("shop/", home+".uk/web")}, 0},
		"only agents":     {[]secret.Policy{allowRead("shop/", home+"/countersign/*")}, 0},
	} {
		f := &fixedState{policies: c.policies}
		f.add("shop/pay/key", 30*day, day)
		if got, x := f.examine(t.Context()); len(x.Findings) != c.want {
			t.Errorf("%s: got the findings %q, want %d", name, got, c.want)
		}
	}
}

func TestManyExpiries(t *testing.T) {
	f := &fixedState{policies: []secret.Policy{allowRead("/", home+"/web")}}
	for i := range 30 {
		f.add(fmt.Sprintf("bank/%02d/expired", i), day, 0)
		f.add(fmt.Sprintf("bank/%02d/short", i), day, time.Hour)
	}
	const otherNotices = 8 + 1 // about policies, and about max_secret_ttl
	if got, x := f.examine(t.Context()); len(x.Findings)+otherNotices > checks.MaxFindings {
		t.Errorf("got these notices, want few enough that they cause no warning:\n%s", got)
	}

	for i := range 9 {
		f.add(fmt.Sprint("shop/", i), 30*day, day-time.Duration(i)*time.Hour)
	}
	got, _ := f.examine(t.Context())
	if !strings.HasPrefix(got, "warning secret shop/8:") || !strings.Contains(got, "2 more secrets expire soon") {
		t.Errorf("got these findings, want shop/8 first and a count of two more:\n%s", got)
	}

	got, _ = f.examine(scope.With(t.Context(), scope.Set{{Name: "bank", Secrets: []string{"bank/"}}}))
	if strings.Contains(got, "warning") || !strings.Contains(got, "27 more short-lived secrets") {
		t.Errorf("got these findings, want only those of the scope bank:\n%s", got)
	}
}
