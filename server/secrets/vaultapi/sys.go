package vaultapi

import (
	"encoding/json"
	"net/http"
	"strconv"
	"strings"

	"countersign.io/countersign/identity"
)

// apiVersion is the release of Vault whose answers these follow. Clients choose their paths by it. The member's own
// version is no business of strangers.
const apiVersion = "1.15.0+countersign"

// health is an answer with a status of its own.
type health struct {
	status int
	body   object
}

func (a health) MarshalJSON() ([]byte, error) { return json.Marshal(a.body) }

// health calls a member that cannot serve sealed, so that clients and load balancers go elsewhere.
func (h *Handler) health(r *request) (any, error) {
	if r.verb != http.MethodHead && r.verb != http.MethodGet {
		return nil, r.only(http.MethodGet)
	}
	sealed := h.cfg.Ready() != nil
	status, override := http.StatusOK, "activecode"
	if sealed {
		status, override = http.StatusServiceUnavailable, "sealedcode"
	}
	if code, err := strconv.Atoi(r.URL.Query().Get(override)); err == nil && code >= 200 && code < 600 {
		status = code
	}
	return health{status, object{
		"initialized": true, "sealed": sealed, "standby": false, "performance_standby": false,
		"replication_performance_mode": "disabled", "replication_dr_mode": "disabled",
		"server_time_utc": h.cfg.Now().Unix(), "version": apiVersion,
	}}, nil
}

func (h *Handler) sealStatus(r *request) (any, error) {
	return object{
		"type": "countersign", "initialized": true, "sealed": h.cfg.Ready() != nil, "t": 1, "n": 1, "progress": 0,
		"nonce": "", "version": apiVersion, "migration": false, "recovery_seal": false, "storage_type": "raft",
	}, r.only(http.MethodGet)
}

// mounts describes the engines, by path.
func (h *Handler) mounts() map[string]object {
	all := map[string]object{}
	add := func(kind, name string, options any) {
		all[name+"/"] = object{
			"path": name + "/", "type": kind, "options": options, "accessor": name, "description": "", "local": false,
			"seal_wrap": false,
		}
	}

	add("database", h.cfg.DatabaseMount, nil)
	add("transit", h.cfg.TransitMount, nil)
	for _, m := range h.kvMounts {
		add("kv", m.path, object{"version": "2"})
	}
	return all
}

// sys serves what clients ask before and after a read. It refuses the rest as Vault does under its default policy.
func (h *Handler) sys(r *request, path string) (any, error) {
	const mounts = "internal/ui/mounts"
	under := func(prefix string) bool { return strings.HasPrefix(path+"/", prefix+"/") }
	switch {
	case path == mounts:
		return &envelope{Data: object{"secret": h.mounts(), "auth": object{}}}, r.only(http.MethodGet)
	case under(mounts):
		for name, m := range h.mounts() {
			if strings.HasPrefix(path+"/", mounts+"/"+name) {
				return &envelope{Data: m}, r.only(http.MethodGet)
			}
		}
		return nil, identity.ErrDenied // as for a mount that Vault does not have
	case h.cfg.Leases != nil && (path == "leases/lookup" || under("leases/renew") || under("renew") ||
		under("leases/revoke") || under("revoke")):
		call, id, _ := strings.Cut(strings.TrimPrefix(path, "leases/"), "/")
		return h.lease(r, call, id)
	case under("leases/renew"), under("renew"):
		return nil, refusal{http.StatusBadRequest, "lease is not renewable"}
	case under("leases/revoke"), under("revoke"):
		return nil, refusal{http.StatusForbidden, "permission denied: this way of revoking leases is not supported. " +
			"A database login is dropped when its lease expires or its workload loses access"}
	case under("wrapping"):
		return nil, refusal{http.StatusBadRequest, "wrapping token is not valid or does not exist"}
	case under("namespaces"):
		return nil, refusal{http.StatusNotFound, "unsupported path"}
	}
	return nil, refusal{http.StatusForbidden, "permission denied: this path is not supported. The supported paths " +
		"under sys/ are health, seal-status, leader, and lookup, renew and revoke for leases"}
}
