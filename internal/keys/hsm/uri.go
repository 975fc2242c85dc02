// Package hsm uses keys inside PKCS#11 tokens: an AES-256 key that wraps, a P-256 key that signs. Each operation logs
// in, does its work and closes its session: nothing is held that a token's restart or removal could break, and the PIN
// is in memory only meanwhile.
//
// The module is loaded once for the process and stays initialised: PKCS#11 has one state per process and module, so
// finalising it would break all its other users. For that reason, and because a higher-level library panics when a
// token fails, this package calls PKCS#11 directly.
package hsm

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"net/url"
	"path/filepath"
	"strconv"
	"strings"
)

// The sentinel errors.
var (
	// ErrURI: the URI lacks a required attribute, or repeats one.
	ErrURI = errors.New("malformed PKCS#11 URI")
	// ErrNoKey: the token is there, the key is not.
	ErrNoKey = errors.New("the token has no such key")
	// ErrKeyType: the named object is not a key of the required type.
	ErrKeyType = errors.New("unsuitable key in the PKCS#11 token")
	// ErrExists: the key to be created already exists.
	ErrExists = errors.New("the key already exists in the PKCS#11 token")
	// ErrOpen: the token refused a ciphertext.
	ErrOpen = errors.New("the PKCS#11 token cannot decrypt the data")
	// ErrDenied: the token's key may not be used to decrypt.
	ErrDenied = errors.New("the PKCS#11 token does not permit decryption with the configured key")
	// ErrPIN: the PIN is missing, or the token refused it. No error contains the PIN.
	ErrPIN = errors.New("the token's PIN")
	// ErrToken: the module or the token is not there, or failed.
	ErrToken = errors.New("the PKCS#11 token cannot be used")
	// ErrAway is an ErrToken that may be transient: the token does not respond, or the module lists no token.
	ErrAway = fmt.Errorf("%w now", ErrToken)
)

// maxURI bounds a URI; real ones have some 150 bytes.
const maxURI = 4096

// URI identifies a key in a token. It supports a subset of RFC 7512.
type URI struct {
	Module    string // path of the module; module-path
	Token     string // label of the token
	Serial    string // of the token
	Slot      *uint  // slot-id
	Object    string // label of the key
	ID        []byte // CKA_ID of the key; empty: any
	PINSource string // path of a file with the PIN; empty: the token wants no login
}

// ParseURI reads pkcs11:token=T;object=K?module-path=/M&pin-source=/P. The module is needed, and a label or an ID of
// the key, and one of token, serial and slot-id. A PIN in the URI (pin-value) is refused: it would be in configuration
// files and error messages. The error wraps ErrURI and does not repeat the URI.
func ParseURI(s string) (URI, error) {
	u, err := parseURI(s)
	if err != nil {
		return URI{}, fmt.Errorf("%w: %w", ErrURI, err)
	}
	return u, nil
}

func parseURI(s string) (URI, error) {
	var u URI
	rest, ok := strings.CutPrefix(s, "pkcs11:")
	if !ok || len(s) > maxURI {
		return u, fmt.Errorf(
			"expected pkcs11:token=TOKEN;object=KEY?module-path=/path/of/module.so&pin-source=/path/of/pin, at most "+
				"%d bytes long", maxURI)
	}
	path, query, _ := strings.Cut(rest, "?")
	seen := map[string]bool{}
	// RFC 7512 section 2.3: ';' separates path attributes, and '&' query attributes. Every attribute is accepted in
	// both parts, because several tools mix them up.
	for _, attr := range append(strings.Split(path, ";"), strings.Split(query, "&")...) {
		if attr == "" {
			continue
		}
		name, raw, ok := strings.Cut(attr, "=")
		if !ok {
			return u, errors.New("an attribute has no value")
		}
		value, err := url.PathUnescape(raw)
		if err != nil || strings.ContainsRune(value, 0) && name != "id" {
			return u, fmt.Errorf("the value of %q is not valid percent-encoded text", clip(name))
		}
		if seen[name] {
			return u, fmt.Errorf("attribute %q is set twice", clip(name))
		}
		seen[name] = true
		if err := u.set(name, value); err != nil {
			return u, err
		}
	}
	return u, u.validate()
}

func (u *URI) set(name, value string) error {
	switch name {
	case "module-path":
		u.Module = value
	case "token":
		u.Token = value
	case "serial":
		u.Serial = value
	case "slot-id":
		n, err := strconv.ParseUint(value, 10, 32)
		if err != nil || strconv.FormatUint(n, 10) != value {
			return errors.New("slot-id is not a number")
		}
		slot := uint(n)
		u.Slot = &slot
	case "object":
		u.Object = value
	case "id":
		u.ID = []byte(value)
	case "pin-source":
		u.PINSource = strings.TrimPrefix(value, "file:")
	case "pin-value":
		return errors.New(
			"the PKCS#11 URI must not contain a PIN (pin-value). Put the PIN in a file with mode 0600, and use " +
				"pin-source=/path")
	case "type":
		if value != "secret-key" && value != "private" {
			return fmt.Errorf("type %q: expected secret-key or private, or leave it out", clip(value))
		}
	default:
		return fmt.Errorf(
			"unknown attribute %q, expected token, serial, slot-id, object, id, module-path or pin-source",
			clip(name))
	}
	return nil
}

// clip limits how much of a malformed URI an error quotes.
func clip(s string) string { return s[:min(len(s), 32)] }

func (u *URI) validate() error {
	tokens := 0
	for _, named := range []bool{u.Token != "", u.Serial != "", u.Slot != nil} {
		if named {
			tokens++
		}
	}
	switch {
	case u.Module == "":
		return errors.New(
			"module-path is missing. Set it to the token's PKCS#11 module, such as /usr/lib/softhsm/libsofthsm2.so")
	case !filepath.IsAbs(u.Module):
		return fmt.Errorf("module-path %q is not absolute", clip(u.Module))
	case tokens != 1:
		return errors.New("the PKCS#11 URI does not select a single token. Set exactly one of the attributes token, " +
			"serial and slot-id")
	case u.Object == "" && len(u.ID) == 0:
		return errors.New("the PKCS#11 URI does not select a key. Add object=LABEL")
	case u.PINSource != "" && !filepath.IsAbs(u.PINSource):
		return errors.New("pin-source is not an absolute path")
	}
	return nil
}

// SameKey reports whether both name one key: by token, serial, object and id. Module, PIN and slot are specific to a
// machine.
func (u URI) SameKey(o URI) bool {
	return u.Token == o.Token && u.Serial == o.Serial && u.Object == o.Object && bytes.Equal(u.ID, o.ID)
}

// String returns the URI in canonical form. It holds no secret.
func (u URI) String() string {
	var path, query []string
	add := func(to *[]string, name, value string) {
		if value != "" {
			*to = append(*to, name+"="+escape(value))
		}
	}
	add(&path, "token", u.Token)
	add(&path, "serial", u.Serial)
	if u.Slot != nil {
		add(&path, "slot-id", strconv.FormatUint(uint64(*u.Slot), 10))
	}
	add(&path, "object", u.Object)
	add(&path, "id", string(u.ID))
	add(&query, "module-path", u.Module)
	add(&query, "pin-source", u.PINSource)
	return "pkcs11:" + strings.Join(path, ";") + "?" + strings.Join(query, "&")
}

// escape percent-encodes every byte that RFC 7512 does not allow in both the path and the query.
func escape(s string) string {
	var b strings.Builder
	for i := range len(s) {
		c := s[i]
		if c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || strings.IndexByte("-_.~/", c) >= 0 {
			b.WriteByte(c)
		} else {
			b.WriteString("%" + strings.ToUpper(hex.EncodeToString([]byte{c})))
		}
	}
	return b.String()
}

// key names the key in errors.
func (u URI) key() string {
	if u.Object != "" {
		return strconv.Quote(u.Object)
	}
	return "with id " + hex.EncodeToString(u.ID)
}

func (u URI) token() string {
	switch {
	case u.Token != "":
		return "token " + strconv.Quote(u.Token)
	case u.Serial != "":
		return "the token with serial " + strconv.Quote(u.Serial)
	}
	return "slot " + strconv.FormatUint(uint64(*u.Slot), 10)
}
