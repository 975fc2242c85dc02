package member

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/attestor/tpm"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// nodeVerifiers returns a verifier for each kind of node attestation that the configuration turns on.
func nodeVerifiers(c *config.Server) ([]node.Verifier, error) {
	var all []node.Verifier
	if x := c.X509Pop; x.CAFile != "" {
		roots, err := input.CertPool("x509pop.ca_file", x.CAFile)
		if err != nil {
			return nil, err
		}
		all = append(all, node.X509PopVerifier{Roots: roots, KubeCluster: x.KubeCluster})
	}
	if t := c.TPM; t.KeysFile != "" || t.CAFile != "" {
		v, err := tpm.NewVerifier(t.KeysFile, t.CAFile)
		if err != nil {
			return nil, err
		}
		all = append(all, v)
	}
	return all, nil
}

// rootsDigest lets members compare a file of roots, whatever its order and comments. It is empty without such a file.
func rootsDigest(path string) string {
	raw, err := input.Read(path)
	if err != nil {
		return ""
	}
	certs, _ := certfile.Parse(raw) // the check "certificates" reports a damaged file
	if len(certs) == 0 {
		return ""
	}
	var roots [][]byte
	for _, c := range certs {
		roots = append(roots, c.Raw)
	}
	slices.SortFunc(roots, bytes.Compare)
	roots = slices.CompactFunc(roots, bytes.Equal)
	sum := sha256.Sum256(bytes.Join(roots, nil))
	return fmt.Sprintf("%s with the hash %x", prose.Count(len(roots), "root", "roots"), sum[:6])
}

// examineMachineRoots compares two results of rootsDigest. Agents are judged by the loaded roots, so a replaced file
// would otherwise go unnoticed until the member restarts, perhaps in a power failure that also reboots the machines.
func examineMachineRoots(x *checks.Report, member, loaded, onDisk string) {
	if onDisk == loaded {
		return
	}
	x.Put(finding.Finding{
		Severity: checks.Warning,
		Subject:  place.Member(member),
		Problem: "the roots in x509pop.ca_file have changed since this member started. It still attests machines by " +
			"the earlier roots, so this check cannot tell whether they could attest after the member's next restart",
		Remedy: "make sure that the file has every root that your machines still use. Then restart the members one " +
			"at a time, and check again",
	})
}

// evidenceKinds returns the values of the label by which attestations are counted.
func evidenceKinds() (names []string) {
	for _, k := range node.Kinds() {
		names = append(names, k.Name)
	}
	return append(names, node.EvidenceLasting)
}
