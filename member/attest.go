package member

import (
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/keys/tpm"
	"countersign.io/countersign/internal/parse/input"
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

// evidenceKinds returns the values of the label by which attestations are counted.
func evidenceKinds() (names []string) {
	for _, k := range node.Kinds() {
		names = append(names, k.Name)
	}
	return append(names, node.EvidenceLasting)
}
