package console

import (
	"cmp"
	"context"
	"html/template"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"net/url"
	"path"
	"strings"
	"time"
)

// firstPaint is how long a page waits for its parts. A slower part arrives as an event.
const firstPaint = 60 * time.Millisecond

// nameTime is how long a page waits for the name in its heading.
const nameTime = 500 * time.Millisecond

// waitKey in a query makes the page wait for all parts. A browser without JavaScript is sent there.
const waitKey = "wait"

var securityHeaders = map[string]string{
	"Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; " +
		"connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'; worker-src 'none'",
	"Referrer-Policy":              "no-referrer", // the path holds a secret
	"Cross-Origin-Opener-Policy":   "same-origin",
	"Cross-Origin-Resource-Policy": "same-origin",
	"X-Content-Type-Options":       "nosniff",
	"Cache-Control":                "no-store",
}

var assetTypes = map[string]string{
	".css": "text/css; charset=utf-8", ".js": "text/javascript; charset=utf-8", ".svg": "image/svg+xml",
}

// serve checks a request and routes it. Only the link and the assets need no session.
func (c *Console) serve(w http.ResponseWriter, r *http.Request) {
	for name, value := range securityHeaders {
		w.Header().Set(name, value)
	}
	first, rest, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	switch {
	case r.Host != c.host: // a site whose name now resolves to this machine
		c.refuse(w, http.StatusMisdirectedRequest, &failure{Title: "Wrong address",
			Detail: "The console answers only as " + c.host + ".", Todo: "Use the link as it was printed."})
	case r.Method != http.MethodGet || r.ContentLength != 0:
		w.Header().Set("Allow", http.MethodGet)
		c.refuse(w, http.StatusMethodNotAllowed, &failure{Title: "The console is read-only"})
	case strings.HasPrefix(r.URL.Path, enterPath):
		c.serveLink(w, r, rest)
	case c.foreign(r):
		c.refuse(w, http.StatusForbidden, &failure{Title: "Another site sent this request",
			Detail: "The console answers only its own pages.", Todo: "Enter the address in the address bar."})
	case first == "static":
		serveAsset(w, r, rest)
	case !c.session.admits(first, r):
		c.refuse(w, http.StatusForbidden, &failure{Title: "No session",
			Detail: "This browser has not opened the link, or the session has ended.", Todo: newLink})
	default:
		c.serveSession(w, r, rest)
	}
}

// foreign reports whether another origin caused a request. Another port of this machine counts as "same-site".
func (c *Console) foreign(r *http.Request) bool {
	site, origin := r.Header.Get("Sec-Fetch-Site"), r.Header.Get("Origin")
	return site != "" && site != "none" && site != "same-origin" || origin != "" && origin != "http://"+c.host
}

func (c *Console) serveLink(w http.ResponseWriter, r *http.Request, link string) {
	// A browser that prefetches what is being pasted must not use the link up.
	if dest := r.Header.Get("Sec-Fetch-Dest"); dest != "" && dest != "document" || r.Header.Get("Sec-Purpose") != "" {
		c.refuse(w, http.StatusForbidden, &failure{Title: "Open the link in a tab of its own"})
		return
	}
	cookie, why := c.session.enter(link)
	if why != nil {
		c.refuse(w, http.StatusForbidden, why)
		return
	}
	http.SetCookie(w, cookie)
	if c.foreign(r) {
		// The command opens the link through a file. A redirect would still count as coming from there.
		c.write(w, http.StatusOK, "enter", cookie.Path+"overview")
		return
	}
	http.Redirect(w, r, cookie.Path+"overview", http.StatusSeeOther)
}

func serveAsset(w http.ResponseWriter, r *http.Request, name string) {
	data, err := fs.ReadFile(files, "static/"+name)
	if err != nil || assetTypes[path.Ext(name)] == "" {
		http.NotFound(w, r)
		return
	}
	w.Header().Set("Content-Type", assetTypes[path.Ext(name)])
	_, _ = w.Write(data) // the browser has gone
}

func (c *Console) serveSession(w http.ResponseWriter, r *http.Request, name string) {
	name, events := strings.CutPrefix(name, "events/")
	p, ok := c.pages[name]
	query, err := url.ParseQuery(r.URL.RawQuery)
	wait := query.Has(waitKey)
	query.Del(waitKey)
	switch {
	case name == "":
		http.Redirect(w, r, "/"+c.session.prefix+"/overview", http.StatusSeeOther)
	case !ok:
		c.refuse(w, http.StatusNotFound, &failure{Title: "There is no such page", Todo: "Go back."})
	case err != nil || len(r.URL.RawQuery) > maxQuery:
		c.refuse(w, http.StatusBadRequest, &failure{Title: "This address is malformed or too long", Todo: "Go back."})
	case events:
		c.serveEvents(w, r, p, query)
	default:
		c.servePage(w, r, p, query, wait)
	}
}

// layout is the dot of the template "layout".
type layout struct {
	Title, Subject, Search, Current, Now string
	Events, Wait                         string // addresses; Wait is set if a part is missing
	Navigation                           []navItem
	Form                                 template.HTML
	Parts                                []template.HTML
}

func (c *Console) servePage(w http.ResponseWriter, r *http.Request, p page, query url.Values, wait bool) {
	l := layout{
		Title: p.title, Current: p.path, Now: time.Now().UTC().Format("15:04:05 UTC"),
		Events: "events/" + p.path + "?" + query.Encode(), Navigation: navigation,
	}
	if p.nav != "" {
		l.Current = p.nav
	}
	if p.subject != "" {
		l.Subject = query.Get(p.subject)
	}
	if p.path == "search" {
		l.Search = query.Get("q")
	}
	if p.form != "" {
		var err error
		if l.Form, err = c.render(p.form, query); err != nil {
			c.refuse(w, http.StatusInternalServerError, explain(err))
			return
		}
	}
	var loads []*load
	for _, part := range p.parts {
		loads = append(loads, c.loads.fresh(source{p.path, part, query}))
	}
	if p.named {
		l.Subject = cmp.Or(awaitName(r.Context(), loads[0]), l.Subject)
	}
	var late <-chan time.Time
	if !wait {
		late = time.After(firstPaint)
	}
waiting:
	for _, ld := range loads {
		select {
		case <-ld.done:
		case <-late:
			break waiting
		case <-r.Context().Done():
			return
		}
	}
	for _, ld := range loads {
		if ld.finished() {
			l.Parts = append(l.Parts, ld.html)
			continue
		}
		l.Parts = append(l.Parts, c.frame(ld.part, section{Loading: true}))
		whole := maps.Clone(query)
		whole.Set(waitKey, "1")
		l.Wait = p.path + "?" + whole.Encode()
	}
	c.write(w, http.StatusOK, "layout", l)
}

// awaitName returns the name of what a part loads, or "" if that is late. No event changes a page's heading.
func awaitName(ctx context.Context, ld *load) string {
	ctx, cancel := context.WithTimeout(ctx, nameTime)
	defer cancel()
	select {
	case <-ld.done:
		return nameOf(ld.data)
	case <-ctx.Done():
		return ""
	}
}

// section is the dot of the template "part".
type section struct {
	Name, Title   string
	Half, Loading bool
	Failure       *failure
	Body          template.HTML
}

// frame puts a part's heading around its content.
func (c *Console) frame(p part, s section) template.HTML {
	s.Name, s.Title, s.Half = p.name, p.title, p.half
	html, _ := c.render("part", s) // every page's test runs this template, and no value can make it fail
	return html
}

// render is the only way from data to HTML.
func (c *Console) render(name string, data any) (template.HTML, error) {
	var b strings.Builder
	if err := c.templates.ExecuteTemplate(&b, name, data); err != nil {
		return "", err
	}
	return template.HTML(spellOut(b.String(), "\n\t")), nil
}

func (c *Console) write(w http.ResponseWriter, code int, name string, data any) {
	html, err := c.render(name, data)
	if err != nil {
		http.Error(w, "rendering the page: "+visible(err.Error()), http.StatusInternalServerError)
		return
	}
	_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(writeTime)) // waiting for parts does not count
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.WriteHeader(code)
	_, _ = io.WriteString(w, string(html)) // the browser has gone
}

// refuse also closes the connection, so that strangers do not keep the few that there are.
func (c *Console) refuse(w http.ResponseWriter, code int, why *failure) {
	w.Header().Set("Connection", "close")
	c.write(w, code, "refusal", why)
}
