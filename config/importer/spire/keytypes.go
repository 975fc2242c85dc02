package spire

import (
	"cmp"
	"slices"
	"strings"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/identity"
)

// defaultKeyType is ours, and that of SPIRE before 1.17. A file does not say which release reads it. A program that
// works with the P-384 certificates of 1.17 also works with P-256, but the reverse is false: Envoy before 1.33 does not
// load a P-384 SVID. For tokens, neither guess is safe, so the migration compares the algorithm with SPIRE's real keys.
const defaultKeyType = string(identity.P256)

func (c *settings) authorityKeys(s importer.Section) {
	caKey := s.Text("ca_key_type")
	jwtKey := cmp.Or(s.Text("jwt_key_type"), caKey)
	if jwtKey == "" {
		c.report.Note(s.Name("jwt_key_type"), "not set, so JWT-SVIDs are signed with ES256, as in SPIRE before 1.17. "+
			"For SPIRE 1.17 or later, change ca.jwt_algorithm to ES384")
	}

	available := identity.AuthorityAlgorithms()
	c.set("ca.algorithm", string(c.keyType(s.Name("ca_key_type"), caKey, "ca.algorithm", available)))

	jwt, same := closestKeyType(cmp.Or(jwtKey, defaultKeyType), append(available, identity.RSA2048))
	c.set("ca.jwt_algorithm", jwt.JWT())
	if !same {
		c.report.Note(s.Name("jwt_key_type"), "this key type is not available, so JWT-SVIDs are signed with "+
			jwt.JWT()+" and a key of the type "+string(jwt)+". Check that your services accept that")
	}
}

func (c *settings) workloadKeys(s importer.Section) {
	var available []identity.Algorithm
	for _, name := range identity.WorkloadAlgorithms() {
		available = append(available, identity.Algorithm(name))
	}

	const key = "workload_x509_svid_key_type"
	c.set("key_type", string(c.keyType(s.Name(key), s.Text(key), "key_type", available)))
	c.unneeded(s, "the type of the agent's own key cannot be configured", "agent_svid_key_type")
}

// keyType returns the value of our setting for SPIRE's, and notes if it is assumed or differs.
func (c *settings) keyType(subject, theirs, setting string, available []identity.Algorithm) identity.Algorithm {
	ours, same := closestKeyType(cmp.Or(theirs, defaultKeyType), available)
	if theirs == "" {
		c.report.Note(subject, "not set, so "+setting+" is ec-p256, as in SPIRE before 1.17. To keep the default of "+
			"SPIRE 1.17 or later, change it to ec-p384")
	} else if !same {
		c.report.Note(subject, "this key type is not available, so "+setting+" is "+string(ours)+". Check that your "+
			"programs accept that")
	}
	return ours
}

// closestKeyType returns SPIRE's key type if it is available, or else another size of it, or else the first available.
func closestKeyType(theirs string, available []identity.Algorithm) (ours identity.Algorithm, same bool) {
	theirs = strings.ToLower(theirs)
	if slices.Contains(available, identity.Algorithm(theirs)) {
		return identity.Algorithm(theirs), true
	}

	family, _, _ := strings.Cut(theirs, "-")
	for _, ours := range available {
		if strings.HasPrefix(string(ours), family+"-") {
			return ours, false
		}
	}
	return available[0], false
}
