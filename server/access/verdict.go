package access

import "strings"

// verdict says whether a request is reserved for the role security. The zero value reserves it, so a rule that forgets
// to decide denies the lower roles. The reason and the subject only explain the decision, and never change it.
type verdict struct {
	open    bool // the rule leaves the request to the lower roles
	reason  reason
	subject string // the ID or name that the reason is about, if any
}

func unreserved() verdict { return verdict{open: true} }

// why words the reason for the caller who is denied.
func (v verdict) why() string { return strings.Replace(string(v.reason), "{subject}", v.subject, 1) }

// reason is why a request is reserved.
type reason string

const (
	privilegedEntry reason = "the entry grants admin or downstream CA privileges"
	privilegedID    reason = "{subject} is the ID of an admin, or of a downstream cluster"
	memberToken     reason = "the token admits a member, which can decrypt the CA's keys"
	customClaims    reason = "the entry has custom JWT claims, which other services may use to grant access"
	instanceEvicted reason = "after the eviction, any process of the cloud instance can become its agent"

	upstreamRevocation reason = "this revocation comes from the upstream cluster, so it may cover an admin"
	unknownHolder      reason = "the revocation covers a person, or a certificate that may belong to an admin"

	secretGuarded     reason = "a guarded policy covers {subject}"
	idGuarded         reason = "a guarded secret policy protects {subject}"
	policyGuarded     reason = "the policy is guarded"
	overlapsGuard     reason = "the policy overlaps the guarded policy {subject}"
	issuesGuardedID   reason = "the entry can issue an ID that a guarded secret policy protects"
	releasesToDefault reason = "the entry's pods could get their default ID, which a guarded secret policy protects"

	restoresClaims reason = "entry {subject} issues this ID with custom JWT claims, which other services may use to " +
		"grant access"
	restoresEntry reason = "entry {subject} may apply on that machine, and issues an admin ID, a downstream " +
		"cluster's ID, a guarded ID or custom JWT claims"
	restoresDefault reason = "pods of Kubernetes cluster {subject} may have a default ID that a guarded secret " +
		"policy protects"
)
