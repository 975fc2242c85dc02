package vaultapi

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretfield"
)

// maxListed bounds the names that one LIST walks, because Vault's has no pages.
const maxListed = 100_000

// kvMount is a KV engine.
type kvMount struct {
	path   string // without a slash at its end
	prefix string // of the names of its secrets; empty for all secrets
}

func kvMountsOf(cfg Config) (all []kvMount, _ error) {
	prefixes := cfg.KVMounts
	if len(prefixes) == 0 {
		prefixes = map[string]string{cmp.Or(cfg.KVMount, "secret"): secret.Root}
	} else if cfg.KVMount != "" {
		return nil, fmt.Errorf("%w: KVMount and KVMounts are both set", identity.ErrInvalid)
	}

	for path, prefix := range prefixes {
		if !strings.HasSuffix(prefix, "/") {
			return nil, fmt.Errorf("%w: the prefix %q of mount %q must end in /", identity.ErrInvalid, prefix, path)
		}
		all = append(all, kvMount{strings.TrimSuffix(path, "/"), strings.TrimPrefix(prefix, secret.Root)})
	}
	return all, nil
}

// kv serves version 2 of the KV engine, for reading. Every check applies to the name with the mount's prefix.
func (h *Handler) kv(r *request, mount kvMount, path string) (*envelope, error) {
	kind, inMount, _ := strings.Cut(path, "/")
	name := mount.prefix + inMount
	switch {
	case r.verb != http.MethodGet && r.verb != "LIST":
		return nil, refusal{http.StatusForbidden,
			"permission denied: this API is read-only, so writes are not supported. Use \"countersign secret " +
				"put NAME\" instead"}
	case kind == "metadata" && r.verb == "LIST":
		return h.list(r, mount.prefix+strings.TrimSuffix(inMount, "/"))
	case kind == "subkeys", kind == "config" && inMount == "":
		return nil, refusal{http.StatusBadRequest,
			"unsupported path: the KV engine supports only data/NAME and metadata/NAME"}
	case kind != "data" && kind != "metadata":
		// Vault answers 404, but a client of version 1 takes that for a deleted secret, and may remove its copy.
		return nil, refusal{http.StatusBadRequest, fmt.Sprintf(
			"invalid path for a versioned K/V secrets engine: use %s/data/NAME or %[1]s/metadata/NAME", mount.path)}
	case r.verb == "LIST":
		return nil, r.only(http.MethodGet)
	case secret.Reserved(name): // a read of KV must not make a login
		return nil, identity.ErrNotFound
	case secret.CheckName(name) != nil:
		// Clients probe for names of their own making, such as "application,profile", and go on only after a 404.
		return nil, identity.ErrNotFound
	case kind == "metadata":
		return h.metadata(r, name)
	}
	var version uint64
	if v := r.URL.Query().Get("version"); v != "" {
		var err error
		if version, err = strconv.ParseUint(v, 10, 64); err != nil {
			return nil, refusal{http.StatusBadRequest, "version must be a whole number, or 0 for the newest"}
		}
	}
	s, err := h.cfg.Service.Read(r.Context(), r.caller, name, version)
	if err != nil {
		return nil, err
	}
	defer clear(s.Value)
	about := describe(s.Version)
	about["version"], about["custom_metadata"] = s.Number, nil
	return &envelope{Data: object{"data": dataOf(s.Value), "metadata": about}}, nil
}

// dataOf returns a copy of a value as the JSON object that Vault's clients expect.
func dataOf(value []byte) any {
	switch {
	case !utf8.Valid(value):
		return withFields(object{"value_base64": bytes.Clone(value)}, value)
	case bytes.HasPrefix(bytes.TrimLeft(value, " \t\r\n"), []byte("{")) && json.Valid(value):
		return json.RawMessage(bytes.Clone(value))
	}
	return withFields(object{"value": string(value)}, value)
}

// withFields adds the fields of a JSON object that was not saved as plain UTF-8. The whole value keeps its key, under
// which a client may already read it.
func withFields(data object, value []byte) object {
	fields, _ := secretfield.Parse(value) // any other value has no fields
	for name, raw := range fields {
		if data[name] == nil && utf8.Valid(raw) {
			data[name] = raw
		}
	}
	return data
}

// describe gives a version's expiry as its time of deletion, as Vault does with delete_version_after.
func describe(v Version) object {
	deletion := ""
	if !v.Expires.IsZero() {
		deletion = v.Expires.UTC().Format(time.RFC3339Nano)
	}
	return object{"created_time": v.Created.UTC(), "deletion_time": deletion, "destroyed": false}
}

func (h *Handler) metadata(r *request, name string) (*envelope, error) {
	all, err := h.cfg.Service.Versions(r.Context(), r.caller, name)
	if err != nil {
		return nil, err
	}
	if len(all) == 0 {
		return nil, identity.ErrNotFound
	}
	versions := object{}
	for _, v := range all {
		versions[strconv.FormatUint(v.Number, 10)] = describe(v)
	}
	oldest, newest := all[0], all[len(all)-1]
	return &envelope{Data: object{
		"versions": versions, "current_version": newest.Number, "oldest_version": oldest.Number,
		"created_time": oldest.Created.UTC(), "updated_time": newest.Created.UTC(), "max_versions": secret.MaxVersions,
		"cas_required": false, "delete_version_after": "0s", "custom_metadata": nil,
	}}, nil
}

// list returns the secrets and the folders in a folder. A folder's name ends in a slash.
func (h *Handler) list(r *request, folder string) (*envelope, error) {
	if folder = strings.TrimSuffix(folder, "/"); folder != "" {
		folder += "/"
	}
	var keys []string
	for after, walked := "", 0; ; {
		names, next, err := h.cfg.Service.List(r.Context(), r.caller, folder, after)
		if err != nil {
			return nil, err
		}
		for _, name := range names {
			key, ok := strings.CutPrefix(name, folder)
			if !ok || secret.Reserved(name) {
				continue
			}
			if i := strings.IndexByte(key, '/'); i >= 0 {
				key = key[:i+1]
			}
			if len(keys) == 0 || keys[len(keys)-1] != key {
				keys = append(keys, key)
			}
		}
		if after = next; next == "" {
			break
		}
		if walked += max(1, len(names)); walked > maxListed || r.Context().Err() != nil {
			return nil, refusal{http.StatusBadRequest, "there are too many secrets under this path. List a more " +
				"specific path"}
		}
	}
	if len(keys) == 0 {
		return nil, identity.ErrNotFound
	}
	slices.Sort(keys)
	return &envelope{Data: object{"keys": keys}}, nil
}

// database makes a login. Its lease cannot be extended, so clients ask for another before it ends.
func (h *Handler) database(r *request, path string) (*envelope, error) {
	name, ok := strings.CutPrefix(path, "creds/")
	if !ok {
		return nil, refusal{http.StatusBadRequest, "unsupported path: the database engine supports only creds/NAME. " +
			"Manage databases with \"countersign database\""}
	}
	if err := r.only(http.MethodGet); err != nil {
		return nil, err
	}
	r.explain = true // another member would not help if the database is down or full
	s, err := h.cfg.Service.Read(r.Context(), r.caller, secret.DatabasePrefix+name, 0)
	if errors.Is(err, identity.ErrNotFound) {
		return nil, refusal{http.StatusBadRequest, "unknown role: use the name of a database, as shown by " +
			"\"countersign database list\""}
	} else if err != nil {
		return nil, err
	}
	defer clear(s.Value)
	if s.Expires.IsZero() {
		return nil, fmt.Errorf("the login for database %q has no expiry time. This is a bug in Countersign", name)
	}
	return &envelope{
		LeaseID: h.leasePrefix() + name + "/" + s.ID, LeaseDuration: h.leaseSeconds(r, s.Version),
		Data: dataOf(s.Value), Renewable: h.cfg.Renewals != nil,
	}, nil
}
