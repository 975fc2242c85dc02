package vaultapi

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"strings"

	"countersign.io/countersign/identity"
)

// KeyUse is one operation with a transit key.
type KeyUse struct {
	Operation      string // encrypt, decrypt, sign, verify or hmac
	Key            string
	Input, Context []byte
	Proof          string // for verify: the signature or the HMAC
}

// KeyResult is the outcome of a KeyUse.
type KeyResult struct {
	Output  []byte
	Valid   bool // for verify
	Version uint32
}

// Transit performs an operation. The rules of Service apply.
type Transit func(context.Context, Caller, KeyUse) (KeyResult, error)

// transitFields has the names of each operation's input and output.
var transitFields = map[string]struct{ in, out string }{
	"encrypt": {"plaintext", "ciphertext"}, "decrypt": {"ciphertext", "plaintext"},
	"sign": {"input", "signature"}, "hmac": {"input", "hmac"}, "verify": {"input", "valid"},
}

// transitDefaults has the options that clients spell out, each with the one value that is supported.
var transitDefaults = map[string]string{
	"hash_algorithm": "sha2-256", "algorithm": "sha2-256", "marshaling_algorithm": "asn1", "prehashed": "false",
	"key_version": "0", "type": "aes256-gcm96", "convergent_encryption": "false",
}

// endsInHash matches the paths that end in one of Vault's hash algorithms, or in a misspelling of one.
var endsInHash = regexp.MustCompile(`(?i)/(none|(sha|md)-?[0-9][0-9-]*)$`)

// transit serves the uses of keys. Managing them is left to admins.
func (h *Handler) transit(r *request, path string) (*envelope, error) {
	operation, key, _ := strings.Cut(path, "/")
	fields, known := transitFields[operation]
	if !known {
		return nil, refusal{http.StatusBadRequest, "unsupported path: the transit engine supports only encrypt, " +
			"decrypt, sign, verify and hmac. Manage keys with \"countersign transit\""}
	}
	if h.cfg.Transit == nil {
		return nil, identity.ErrDenied
	}
	if err := r.only(http.MethodPost); err != nil {
		return nil, err
	}
	limit := MaxBody
	if operation == "decrypt" || operation == "verify" {
		limit += proofRoom
	}
	var body object
	if err := r.decode(&body, limit); err != nil {
		return nil, err
	}
	otherHash := false
	if fields.in == "input" {
		named := key
		key = strings.TrimSuffix(key, "/sha2-256")
		otherHash = key == named && endsInHash.MatchString(key)
	}
	use := KeyUse{Operation: operation, Key: key}
	if err := use.fill(body, fields.in); err != nil {
		return nil, refusal{http.StatusBadRequest, err.Error()}
	}
	result, err := h.cfg.Transit(r.Context(), r.caller, use)
	// A key's name may have slashes here, so the last segment is a hash only if the caller has no such key.
	if otherHash && (errors.Is(err, identity.ErrNotFound) || errors.Is(err, identity.ErrDenied)) {
		return nil, refusal{http.StatusBadRequest, "unsupported hash algorithm in the path: only sha2-256 is supported"}
	} else if errors.Is(err, identity.ErrNotFound) {
		return nil, refusal{http.StatusBadRequest, "encryption key not found"}
	} else if err != nil {
		return nil, err
	}
	switch operation {
	case "verify":
		return &envelope{Data: object{fields.out: result.Valid}}, nil
	case "decrypt":
		return &envelope{Data: object{fields.out: base64.StdEncoding.EncodeToString(result.Output)}}, nil
	}
	return &envelope{Data: object{fields.out: string(result.Output), "key_version": result.Version}}, nil
}

// fill reads a request's body. It refuses an option that would be ignored, since the caller may rely on it.
func (u *KeyUse) fill(body object, input string) (err error) {
	for name, value := range body {
		switch text, isText := value.(string); {
		case value == nil, isText && text == "", name == "name", transitDefaults[name] == fmt.Sprint(value):
		case isText && name == input && u.Operation == "decrypt":
			u.Input = []byte(text)
		case isText && name == input:
			u.Input, err = base64.StdEncoding.DecodeString(text)
		case isText && (name == "context" || name == "associated_data") && u.Context == nil:
			u.Context, err = base64.StdEncoding.DecodeString(text)
		case isText && (name == "signature" || name == "hmac") && u.Proof == "":
			u.Proof = text
		default:
			return fmt.Errorf("the Vault transit parameter %.32q is not supported as given. Check its name and "+
				"value, and that no other parameter conflicts with it", name)
		}
		if err != nil {
			return fmt.Errorf("failed to base64-decode %s", name)
		}
	}
	if body[input] == nil {
		return fmt.Errorf("missing %s to %s", input, u.Operation)
	}
	return nil
}
