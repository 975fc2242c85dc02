package acmeport

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"sync"

	"github.com/go-jose/go-jose/v4"
	"github.com/smallstep/certificates/acme"
	acmeapi "github.com/smallstep/certificates/acme/api"
)

// tagLength is the length of the start of a nonce or an order's ID, which names the member that made it.
const tagLength = 16

func tagOf(member string) string {
	sum := sha256.Sum256([]byte(member))
	return hex.EncodeToString(sum[:tagLength/2])
}

// nonceWindow is how many of the latest nonces are valid. Each takes one bit.
const nonceWindow = 1 << 23

// nonces makes and redeems this process's nonces. A nonce is the member's tag, a counter, and a MAC under a key that
// never leaves the process. So memory is constant however many nonces strangers ask for, and a restart ends them all.
type nonces struct {
	tag string
	key [32]byte

	mu     sync.Mutex
	next   uint64
	unused []byte // a ring of bits, by counter
}

func newNonces(tag string, window int) *nonces {
	n := &nonces{tag: tag, unused: make([]byte, window/8)}
	rand.Read(n.key[:])
	return n
}

func (n *nonces) text(counter uint64) string {
	raw := binary.BigEndian.AppendUint64(nil, counter)
	mac := hmac.New(sha256.New, n.key[:])
	mac.Write(raw)
	return n.tag + hex.EncodeToString(mac.Sum(raw)[:8+16]) // 64 hex digits are also base64url
}

func (n *nonces) bit(counter uint64) (*byte, byte) {
	return &n.unused[counter/8%uint64(len(n.unused))], 1 << (counter % 8)
}

func (n *nonces) make() string {
	n.mu.Lock()
	counter := n.next
	n.next++
	b, mask := n.bit(counter)
	*b |= mask
	n.mu.Unlock()
	return n.text(counter)
}

func (n *nonces) redeem(nonce string) bool {
	if len(nonce) < tagLength+16 {
		return false
	}
	raw, err := hex.DecodeString(nonce[tagLength : tagLength+16])
	if err != nil {
		return false
	}
	counter := binary.BigEndian.Uint64(raw)
	if !hmac.Equal([]byte(nonce), []byte(n.text(counter))) {
		return false
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	b, mask := n.bit(counter)
	if n.next-counter > 8*uint64(len(n.unused)) || *b&mask == 0 {
		return false
	}
	*b &^= mask
	return true
}

// Redeem uses up a nonce for another member.
func (p *Port) Redeem(nonce string) bool { return p.nonces.redeem(nonce) }

func (r *request) CreateNonce(context.Context) (acme.Nonce, error) {
	return acme.Nonce(r.nonces.make()), nil
}

// DeleteNonce redeems a nonce at the member that made it, which alone knows whether it was used. It is
// smallstep's first call for a JWS, so it also checks what the library does not.
func (r *request) DeleteNonce(ctx context.Context, nonce acme.Nonce) error {
	text := string(nonce)
	if _, err := base64.RawURLEncoding.DecodeString(text); err != nil { // RFC 8555, section 6.5.2
		return problem(acme.ErrorMalformedType, 0, "the nonce is not base64url")
	}
	if jws, ok := ctx.Value(acmeapi.ContextKey("jws")).(*jose.JSONWebSignature); ok {
		if err := r.checkForm(jws); err != nil {
			return err
		}
	}
	if m := r.otherMember(text); m == "" && r.nonces.redeem(text) || m != "" && r.cfg.Members.RedeemAt(ctx, m, text) {
		return nil
	}
	return problem(acme.ErrorBadNonceType, 0, "the nonce was already used, is unknown, or came from an unreachable "+
		"server. Retry with the new nonce")
}
