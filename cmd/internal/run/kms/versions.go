package kms

import (
	"bytes"
	"fmt"
	"slices"
	"strings"

	secretv1 "countersign.io/countersign/api/secret/v1"
)

// maxUsed is how many versions of its key a provider names to the members, who report those that they have lost.
const maxUsed = 32

// noteUsed remembers a version that etcd may depend on. The lowest makes room, because a restore loses the highest.
func (p *provider) noteUsed(v *secretv1.UsedKeyVersion) {
	p.mu.Lock()
	defer p.mu.Unlock()
	same := func(u *secretv1.UsedKeyVersion) bool { return bytes.Equal(u.Fingerprint, v.Fingerprint) }
	if slices.ContainsFunc(p.used, same) {
		return
	}
	all := append(slices.Clone(p.used), v)
	slices.SortStableFunc(all, func(a, b *secretv1.UsedKeyVersion) int { return int(a.Version) - int(b.Version) })
	p.used = all[max(0, len(all)-maxUsed):]
}

// noteNeeded remembers the version in a key ID that the members do not know. The loss may predate this process.
func (p *provider) noteNeeded(keyID string) {
	rest, ours := strings.CutPrefix(keyID, keyIDPrefix+p.key+":")
	v := &secretv1.UsedKeyVersion{}
	if _, err := fmt.Sscanf(rest, "v%d:%64x", &v.Version, &v.Fingerprint); ours && err == nil {
		p.noteUsed(v)
	}
}
