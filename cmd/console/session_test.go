package console

import (
	"context"
	"errors"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestOnlyLoopback(t *testing.T) {
	for _, ip := range []net.IP{net.IPv4zero, net.IPv6zero, net.IPv4(192, 0, 2, 1)} {
		if _, err := New(Config{Listener: memoryListener{ip: ip}}); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%v: %v", ip, err)
		}
	}
}

func TestLinkWorksOnce(t *testing.T) {
	withRig(t, func(r *rig) {
		// None of these uses the link up.
		r.expect(403, "not valid", r.Link()+"x")
		r.expect(403, "tab of its own", r.Link(), "Sec-Purpose", "prefetch")
		r.expect(403, "tab of its own", r.Link(), "Sec-Fetch-Dest", "image")
		r.expect(405, "", r.Link(), "Method", "HEAD")
		r.expect(421, "Wrong address", r.Link(), "Host", "example.org:8200")

		res, body := r.get(r.Link(), "Sec-Fetch-Site", "cross-site") // as from the command's file
		cookie := res.Cookies()[0]
		if !cookie.HttpOnly || cookie.SameSite != http.SameSiteStrictMode || cookie.Path != "/"+r.session.prefix+"/" ||
			!strings.Contains(body, "url="+cookie.Path+"overview") {
			t.Errorf("%v\n%s", cookie, body)
		}
		r.expect(200, "<h1>Overview", r.base)
		if strings.Contains(r.expect(403, "has been used", r.Link()), r.session.prefix) {
			t.Error("the refusal tells the prefix")
		}
	})
}

func TestLinkExpires(t *testing.T) {
	withRig(t, func(r *rig) {
		time.Sleep(LinkLife)
		r.expect(403, "has expired", r.Link())
		r.expect(403, "countersign console", r.base+"overview")
	})
}

func TestRequestsAreChecked(t *testing.T) {
	withRig(t, func(r *rig) {
		r.enter()
		before := r.member.count("")
		for _, page := range []string{"overview", "events/overview"} {
			url := r.base + page
			r.expect(421, "Wrong address", url, "Host", "localhost:8200")
			r.expect(405, "is read-only", url, "Method", "POST")
			r.expect(403, "Another site", url, "Sec-Fetch-Site", "same-site")
			r.expect(403, "Another site", url, "Sec-Fetch-Site", "cross-site")
			r.expect(403, "Another site", url, "Origin", "http://127.0.0.1:8201")
			r.expect(400, "too long", url+"?q="+strings.Repeat("a", maxQuery))
			r.expect(400, "malformed", url+"?q=%zz")
		}
		r.expect(404, "no such page", r.base+"absent")
		r.expect(404, "", "http://"+r.host+"/static/../templates/layout.html")
		r.expect(200, "Idiomorph", "http://"+r.host+"/static/idiomorph-0.8.0.min.js")

		r.browser.Jar = nil
		cookie := cookieName + "=" + r.session.cookie
		r.expect(403, "No session", r.base+"overview")
		r.expect(403, "No session", r.base+"overview", "Cookie", cookieName+"="+r.session.prefix)
		r.expect(403, "No session", "http://"+r.host+"/other/overview", "Cookie", cookie)
		if n := r.member.count("") - before; n != 0 {
			t.Errorf("refused requests made %d calls", n)
		}
		res, _ := r.get(r.base+"overview", "Cookie", cookieName+"=planted; "+cookie, "Sec-Fetch-Site", "same-origin")
		policy := res.Header.Get("Content-Security-Policy")
		if res.StatusCode != 200 || !strings.HasPrefix(policy, "default-src 'none'") ||
			strings.Contains(policy, "unsafe") || res.Header.Get("Referrer-Policy") != "no-referrer" {
			t.Errorf("%d %v", res.StatusCode, res.Header)
		}
	})
}

func TestSessionEndsWhenIdle(t *testing.T) {
	withRig(t, func(r *rig) {
		r.enter()
		tab := r.tab("search")
		time.Sleep(idleLife + time.Minute)
		r.expect(200, "<h1>Identities", r.base+"search")
		tab.Close()
		closed := time.Now()
		time.Sleep(idleLife / 2)
		r.expect(403, "No session", "http://"+r.host+"/other/") // a stranger does not prolong it
		if err := <-r.ended; !errors.Is(err, ErrSessionEnded) || time.Since(closed) != idleLife {
			t.Errorf("%v after %v", err, time.Since(closed))
		}
	})
}

func TestSessionEndsInUse(t *testing.T) {
	withRig(t, func(r *rig) {
		s, start := newSession(), time.Now()
		s.enter(s.link)
		for s.touch() {
			time.Sleep(idleLife / 2)
		}
		if err := s.wait(context.Background()); !errors.Is(err, ErrSessionEnded) || time.Since(start) != maxLife {
			t.Errorf("%v after %v", err, time.Since(start))
		}
	})
}
