package datadir

import (
	"fmt"
	"strings"
	"time"

	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretcopy"
	"countersign.io/countersign/secrets/transit"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/store/seal"
)

// kubernetesRescue says what to do about lost versions of a key that Kubernetes uses. They are younger than the backup,
// and so are their seeds, which gives the deadline. That does not hold for a backup that no leader has confirmed.
func kubernetesRescue(h backup.Header, now time.Time) string {
	deadline := h.CreatedAt.Add(secretcopy.SeedTime).UTC()
	when := "before " + deadline.Format(time.RFC3339) + ". From that time (24 hours after the backup), the API " +
		"servers may start"
	switch {
	case !h.Confirmed:
		when = "immediately. The time left is unknown, because 24 hours after the first change that the backup " +
			"lacks, the API servers may start"
	case !now.Before(deadline):
		when = "immediately. At " + deadline.Format(time.RFC3339) + " (24 hours after the backup), the API servers " +
			"may have started"
	}
	return "do not restart the Kubernetes API servers, and rewrite all Secrets " + when + " to discard their cached " +
		"decryption keys. If that time is near or past, save a copy of all Secrets before you write any (see " +
		"docs/secrets/kubernetes.md#encrypt-kubernetes-own-secrets)"
}

// kubernetesSteps warns of a backup's transit key, unless Kubernetes does not use it.
func (d *Dir) kubernetesSteps(sealed *secret.Sealed, keyring *seal.Keyring, rescue string) []string {
	name := strings.TrimPrefix(sealed.Name, secret.TransitPrefix)
	data, err := secret.Envelope{TrustDomain: d.TrustDomain, Unwrap: keyring.Open}.Open(sealed)
	defer clear(data)
	var key *transit.Key
	if err == nil {
		key, err = transit.Parse(d.TrustDomain.Name(), name, data)
	}
	switch {
	case err != nil:
		return []string{fmt.Sprintf("Transit key %s cannot be decrypted (%v). If it encrypts Kubernetes Secrets, do "+
			"not restart the Kubernetes API servers, and restore another backup", name, err)}
	case key.Kubernetes():
		return []string{fmt.Sprintf("Transit key %s encrypts Kubernetes Secrets, and is back at version %d. If it "+
			"was rotated after this backup, %s", name, key.Newest(), rescue)}
	}
	return nil
}
