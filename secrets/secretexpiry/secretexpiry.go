// Package secretexpiry finds the secrets that have expired or will soon. Both countersign check and the member's gauge
// use it, so that the check names the secrets that the alert counts.
package secretexpiry

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

const (
	// A version expires soon when at most 1/lifeParts of its lifetime, and at most maxLead, is left.
	lifeParts = 5
	maxLead   = 14 * 24 * time.Hour
	// A job may replace a version that lives less than shortLife every day, shortly before it expires.
	shortLife = 7 * 24 * time.Hour
	pageSize  = 1000
)

// State is the replicated state. Package store documents the methods.
type State interface {
	Secrets(prefix, after string, limit int) (page []*secret.Secret, next string, err error)
	SecretPolicies() []secret.Policy
	DecideSecret(ids []string, name string, c secret.Capability) secret.Decision
}

// Secret is a secret's name with the expiry of one version, which is the newest except in Result.TooLong.
type Secret struct {
	Name      string
	ExpiresAt time.Time
}

// Result is what Scan has found.
type Result struct {
	// LongLived and ShortLived expire soon, and a policy allows reading them. The first to expire comes first.
	LongLived, ShortLived []Secret
	// Expired is ordered by name, and does not depend on the policies.
	Expired []Secret
	// TooLong has an element for each unexpired version whose lifetime exceeds the limit. It is ordered by name.
	TooLong []Secret
}

// Exceeds reports whether a lifetime is longer than the limit. For both, zero means for ever.
func Exceeds(life, limit time.Duration) bool {
	return limit > 0 && (life == 0 || life > limit)
}

// LosesAlert reports whether a version with this lifetime counts as short-lived, so that no alert fires before it
// expires. Zero means for ever.
func LosesAlert(life time.Duration) bool { return life != 0 && life < shortLife }

func lifetime(v secret.Version) time.Duration {
	if v.ExpiresAt.IsZero() {
		return 0
	}
	return v.ExpiresAt.Sub(v.CreatedAt)
}

// Scan reads the records of all secrets, without their values. If ctx ends, it returns what it has found so far.
func Scan(ctx context.Context, state State, td spiffeid.TrustDomain, now time.Time,
	maxTTL time.Duration) (Result, error) {
	var r Result
	readers := newReaders(state, td)
	for after, more := "", true; more && ctx.Err() == nil; more = after != "" {
		page, next, err := state.Secrets(secret.Root, after, pageSize)
		if err != nil {
			return Result{}, err
		}
		for _, s := range page {
			for _, v := range s.Versions {
				if Exceeds(lifetime(v), maxTTL) && !v.Expired(now) {
					r.TooLong = append(r.TooLong, Secret{s.Name, v.ExpiresAt})
				}
			}

			v := s.Newest()
			found, life := Secret{s.Name, v.ExpiresAt}, lifetime(v)
			soon := !v.ExpiresAt.IsZero() && v.ExpiresAt.Sub(now) <= min(life/lifeParts, maxLead)
			switch {
			case v.Expired(now):
				r.Expired = append(r.Expired, found)
			case !soon || !readers.exist(s.Name):
			case LosesAlert(life):
				r.ShortLived = append(r.ShortLived, found)
			default:
				r.LongLived = append(r.LongLived, found)
			}
		}
		after = next
	}
	byExpiry := func(a, b Secret) int { return a.ExpiresAt.Compare(b.ExpiresAt) }
	slices.SortStableFunc(r.LongLived, byExpiry)
	slices.SortStableFunc(r.ShortLived, byExpiry)
	return r, nil
}

// readers answers whether some workload may read a secret.
type readers struct {
	state State
	// byPrefix has a key for every policy's prefix. The values are the ID patterns of the allows for workloads to read.
	byPrefix map[string][]string
	// answers is keyed by a secret's longest prefix that has a policy, because the same policies apply to all such
	// secrets. Without it, a deny or a guard on many secrets would cost one decision for each secret and each allow.
	answers map[string]bool
}

func newReaders(state State, td spiffeid.TrustDomain) readers {
	r := readers{state, map[string][]string{}, map[string]bool{}}
	home := td.IDString() + "/"
	for _, p := range state.SecretPolicies() {
		path, local := strings.CutPrefix(string(p.ID), home)
		ofWorkloads := local && !strings.HasPrefix(path, identity.ReservedPath+"/")
		patterns := r.byPrefix[p.Prefix]
		if ofWorkloads && !p.Deny && slices.Contains(p.Can, secret.Read) {
			patterns = append(patterns, string(p.ID))
		}
		r.byPrefix[p.Prefix] = patterns
	}
	return r
}

// exist reports whether some workload may read the secret. It decides for each allow's pattern as if that were an ID,
// so an allow counts unless a deny or a guard overrides all of it.
func (r readers) exist(name string) bool {
	prefixes := r.prefixesWithPolicies(name)
	if len(prefixes) == 0 {
		return false
	}
	answer, known := r.answers[prefixes[0]]
	if !known {
		mayRead := func(id string) bool { return r.state.DecideSecret([]string{id}, name, secret.Read).Allowed }
		answer = slices.ContainsFunc(prefixes, func(prefix string) bool {
			return slices.ContainsFunc(r.byPrefix[prefix], mayRead)
		})
		r.answers[prefixes[0]] = answer
	}
	return answer
}

// prefixesWithPolicies returns the prefixes of the policies that cover the secret, the longest first.
func (r readers) prefixesWithPolicies(name string) []string {
	prefixes := []string{name}
	for i := len(name) - 1; i > 0; i-- {
		if name[i] == '/' {
			prefixes = append(prefixes, name[:i+1])
		}
	}
	return slices.DeleteFunc(append(prefixes, secret.Root), func(prefix string) bool {
		_, hasPolicy := r.byPrefix[prefix]
		return !hasPolicy
	})
}
