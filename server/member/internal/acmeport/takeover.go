package acmeport

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"

	"github.com/go-chi/chi/v5"
	"github.com/smallstep/certificates/acme"
	acmeapi "github.com/smallstep/certificates/acme/api"
	"github.com/smallstep/certificates/api/render"
)

// smallstep verifies some requests of RFC 8555, and then refuses them. Its middleware is private, so this file answers
// them from that refusal, whose context has the verified request.

// routes gives smallstep's handler for key-change, which only verifies, to new orders, to accounts, and to POST-as-GET
// for the directory and for nonces (section 6.3).
type routes struct{ *chi.Mux }

const accountRoute = "account/{accID}"

func (m routes) MethodFunc(method, pattern string, h http.HandlerFunc) {
	if !strings.HasSuffix(pattern, "new-order") && !strings.HasSuffix(pattern, accountRoute) {
		m.Mux.MethodFunc(method, pattern, h)
	}
	if base, ok := strings.CutSuffix(pattern, "key-change"); ok {
		for _, resource := range []string{"new-order", accountRoute, "directory", "new-nonce"} {
			m.Mux.MethodFunc(method, base+resource, h)
		}
	}
}

// takesOver reports whether this package answers a request that smallstep has refused, and then sets r.takeOver.
func (r *request) takesOver(req *http.Request, e *acme.Error) bool {
	var serve func(http.ResponseWriter, *http.Request) error
	switch {
	case r.takeOver != nil || req.Context().Value(acmeapi.ContextKey("payload")) == nil: // not verified
		return false
	case r.path == newOrderPath:
		serve = r.newOrder
	case r.path == revokePath:
		serve = r.revoke
	case r.path == keyChangePath:
		serve = r.changeKey
	case r.path == DirectoryPath, r.path == noncePath:
		serve = r.postAsGet
	case strings.HasPrefix(r.path, prefix+"authz/") && says(e, "expected POST-as-GET"):
		serve = r.deactivateAuthorization
	case strings.HasPrefix(r.path, prefix+"account/") && !strings.HasSuffix(r.path, "/orders"):
		serve = r.updateAccount
	case r.path == joinPath && (says(e, "incompatible") || req.Context().Value(acmeapi.ContextKey("acc")) != nil):
		serve = r.existingAccount
	default:
		return false
	}
	r.takeOver = func(w http.ResponseWriter) {
		if err := serve(w, req); err != nil {
			render.Error(w, req, err)
		}
	}
	return true
}

func (r *request) postAsGet(w http.ResponseWriter, req *http.Request) error {
	payload, err := r.verified(req.Context())
	switch {
	case err != nil:
		return err
	case len(payload) > 0:
		return problem(acme.ErrorMalformedType, 0, "the request must be a POST-as-GET, with an empty payload")
	case r.path == DirectoryPath:
		r.directory(w, req)
	default:
		w.WriteHeader(http.StatusNoContent)
	}
	return nil
}

// deactivates reports whether a verified request asks for the status deactivated.
func (r *request) deactivates(ctx context.Context) (bool, error) {
	payload, err := r.verified(ctx)
	if err != nil {
		return false, err
	}
	var asked struct{ Status acme.Status }
	if err := json.Unmarshal(payload, &asked); err != nil {
		return false, problem(acme.ErrorMalformedType, 0, "%v", err)
	}
	return asked.Status == acme.StatusDeactivated, nil
}

// deactivateAuthorization (section 7.5.2) also ends an open order, which then no longer counts towards the limit.
func (r *request) deactivateAuthorization(w http.ResponseWriter, req *http.Request) error {
	ctx, id := req.Context(), orderOfPath(r.path)
	if yes, err := r.deactivates(ctx); err != nil {
		return err
	} else if !yes {
		return problem(acme.ErrorMalformedType, 0, "the request must be a POST-as-GET, or set the status to "+
			"\"deactivated\"")
	}
	a, _, err := r.findAuthorization(ctx, id)
	if err != nil {
		return err
	}
	r.found.finalizing.Lock() // so nothing is signed after the answer
	r.orders.mu.Lock()
	if a.status != acme.StatusInvalid {
		a.status = acme.StatusDeactivated
	}
	r.orders.mu.Unlock()
	r.found.finalizing.Unlock()
	az, err := r.GetAuthorization(ctx, id)
	if err == nil {
		r.LinkAuthorization(ctx, az)
		render.JSON(w, req, az)
	}
	return err
}

// updateAccount ignores every status but deactivated (section 7.3.2). Some clients send back the whole account.
func (r *request) updateAccount(w http.ResponseWriter, req *http.Request) error {
	ctx := req.Context()
	payload, err := r.verified(ctx)
	if err != nil {
		return err
	}
	var asked acmeapi.UpdateAccountRequest
	if len(payload) > 0 {
		if err := json.Unmarshal(payload, &asked); err != nil {
			return problem(acme.ErrorMalformedType, 0, "%v", err)
		}
	}
	acc, _ := ctx.Value(acmeapi.ContextKey("acc")).(*acme.Account) // verified has found it
	switch {
	case asked.Status == acme.StatusDeactivated:
		err = r.deactivate(ctx, acc)
	case asked.Contact != nil: // an empty list removes the contact
		err = r.updateContact(ctx, acc, asked.Contact)
	}
	if err != nil {
		return err
	}
	return r.existingAccount(w, req)
}

// existingAccount sends the account that has signed the request. It ignores the payload (section 7.3.1).
func (r *request) existingAccount(w http.ResponseWriter, req *http.Request) error {
	ctx := req.Context()
	acc, ok := ctx.Value(acmeapi.ContextKey("acc")).(*acme.Account)
	if !ok {
		return problem(acme.ErrorAccountDoesNotExistType, 0, "no account has this key")
	}
	r.LinkAccount(ctx, acc)
	w.Header().Set("Location", r.GetLink(ctx, acme.AccountLinkType, acc.ID))
	render.JSON(w, req, acc)
	return nil
}
