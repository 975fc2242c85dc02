package breadth

import "slices"

// changes are the commands that write. Each sequence leaves the installation nearly as it was.
func changes() []sequence {
	return slices.Concat(applies(), entryChanges(), intentionChanges(), secretChanges(), accessChanges(),
		trustChanges())
}

func applies() []sequence {
	return []sequence{
		{few("apply -f all.json" + prune).as("apply: no change")},
		{
			few("apply -f one.json" + prune).as("apply: one intention"),
			few("apply -f one-entry.json" + prune).as("apply: one entry and one intention"),
		},
		{
			all("apply -f ttl.json" + prune).as("apply: every lifetime"),
			all("apply -f all.json" + prune).as("apply: every lifetime back"),
		},
		{byTeam(few("apply -f team.json --owner git")), byTeam(one("entry delete $NS/sa/a9"))},
		{all("secret import -f secrets.json").as("secret import: no change")},
	}
}

func entryChanges() []sequence {
	const everyPod = "$TD/all/{k8s:ns}/{k8s:sa}"
	return []sequence{
		{
			one("entry create -s k8s:cluster:main -s k8s:ns:t7 -s k8s:sa:new --id $NS/new").as("entry create"),
			one("entry update $NS/new --add-selector k8s:pod-name:p").as("entry update"),
			one("entry delete $NS/new --dry-run").as("entry delete --dry-run"),
			one("entry delete $NS/new").as("entry delete"),
		},
		{
			one("entry create -s k8s:cluster:main --accept default-id-lost --id " + everyPod).
				as("entry create: for a whole cluster"),
			one("entry delete " + everyPod).as("entry delete: for a whole cluster"),
		},
		{
			one("entry create -s k8s:cluster:main -s k8s:ns:ops -s k8s:sa:root --id $TD/root --admin").
				as("entry create: an admin"),
			one("entry delete $TD/root").as("entry delete: an admin"),
		},
		{one("entry delete $TD/ns/t8/job/{k8s:sa}").as("entry delete: a template")},
	}
}

func intentionChanges() []sequence {
	create := func(what, flags string) row { return one("intention create " + flags).as("intention create: " + what) }
	return append(each(
		create("allow one", "--from $NS/sa/a1 --to $NS/sa/a5 --allow"),
		create("from a partner", "--from spiffe://partner.org/* --to $TD/ns/* --allow --port 1"),
		create("deny one", "--from $NS/sa/a4 --to $TD/* --deny"),
		create("deny a cluster", "--from $TD/edge/* --to $TD/* --deny"),
		one("intention update t7-in1 --port 81"), one("intention delete t7-in2"),
	), sequence{
		one("intention update t7-deny --from $TD/* --to $TD/*").as("intention update: deny everything"),
		one("intention delete t7-deny").as("intention delete: that denies everything"),
	})
}

func secretChanges() []sequence {
	return []sequence{
		{
			one("secret put t7/a1/key -f value"), one("secret rollback t7/a1/key --version 1"),
			one("secret destroy t7/a1/key --confirm t7/a1/key").as("secret destroy"),
		},
		{one("secret policy set t7/new/ --id $NS/* --can read"), one("secret policy delete t7/new/ --id $NS/*")},
		{one("secret policy set t7/top/ --id $NS/* --can read --guarded")},
		{one("secret policy set / --id $TD/* --deny"), one("secret policy delete / --id $TD/*")},
		{
			one("transit create k"), one("transit rotate k"), one("transit update k --min-version 2"),
			one("transit delete k --confirm k"),
		},
		{
			one("database add new --user broker_new" + databaseFlags).as("database add"),
			one("database update new --ttl 2h"), one("database rotate new"), one("database resume new"),
			one("database delete new --confirm new"),
		},
	}
}

func accessChanges() []sequence {
	return []sequence{
		{one("scope create new --id $TD/ns/new/* -s k8s:ns:new").as("scope create")},
		{
			one("scope create either --id $TD/either/* -s k8s:ns:either -s or -s agent:label:team:either").
				as("scope create: with alternatives"),
			one("scope delete either").as("scope delete: with alternatives"),
		},
		{
			one("scope create all --id $TD/ns/* --id $TD/edge/* -s k8s:cluster:main").
				as("scope create: over all others"),
			one("scope update all --id $TD/ns/*").as("scope update: over all others"),
			one("scope delete all").as("scope delete: over all others"),
		},
		{one("scope update t9 --id $TD/ns/t9/*").as("scope update"), one("scope delete t9")},
		{one("role bind new --idp sso --group new --role reader").as("role bind"), one("role unbind new")},
		{one("token create --agent --name spare"), one("token show spare"), one("token revoke spare")},
		{one("token create --replace h0")},
		{
			one("acme account create new --id $TD/web --dns web.test").as("acme account create"),
			one("acme account update new --dns www.test"), one("acme account rekey new"),
			one("acme account delete new"),
		},
		{one("acme client delete $CLIENT")},
		{
			one("kube add third --issuer https://third.invalid --jwks-file third/jwks.json " +
				"--default-id /third/{k8s:ns}/{k8s:sa}").as("kube add"),
			one("kube delete third").as("kube delete: without entries"),
		},
		{one("kube update edge --default-id /e/{k8s:ns}/{k8s:sa} --accept default-identity").as("kube update")},
		{one("idp add ci --issuer https://ci.invalid --jwks-file ci/jwks.json " +
			"--require repository_owner_id=4712 --replace").as("idp add --replace")},
		{
			one("revocation create --id $NS/sa/a0 --dry-run"), one("revocation create --id $NS/sa/a0 --block 1h"),
			one("revocation show $NS/sa/a0"), all("revocation list"), one("revocation delete $NS/sa/a0"),
		},
		// These three search the audit log: for the certificate, for the person's logins, and for the agent's SVIDs.
		{all("revocation create --serial 4f1c9a60d2e87b35 --force")},
		{all("revocation create --person a@example.org --block 1h")},
		{all("revocation create --agent $AGENT")},
		{one("agent evict h2")}, {one("agent ban h3")},
	}
}

func trustChanges() []sequence {
	return []sequence{
		{one("server log-level info"), one("cluster confirm-time $TODAY"), one("cluster finish-upgrade")},
		{one("seal rotate"), all("seal rewrap"), one("seal drop")},
		{
			one("federation create other.org --profile https_web --url https://127.0.0.1:1/bundle").
				as("federation create"),
			one("federation update other.org --url https://127.0.0.1:1/other").as("federation update"),
			one("bundle delete other.org"),
		},
		{one("bundle set partner.org --file partner.json")},
		{one("federation invite")},
		{one("federation accept --no-token --replace $INVITE").as("federation accept")},
		{
			one("bundle prepare"), one("bundle activate --force"), one("bundle taint"),
			one("bundle revoke --force"),
		},
		{
			one("bundle rotate --kind jwt"), one("bundle change --kind jwt --ack-deadline 1h"),
			one("bundle rollback --kind jwt"),
		},
		{one("bundle rotate --algorithm ec-p384"), one("bundle rollback --now")},
		{one("authority taint --now $AUTHORITY")},
	}
}

// removals take away what other rows need.
func removals() []sequence {
	return append(each(
		one("agent ban live").as("agent ban: a connected agent"),
		one("database delete db1 --confirm db1").as("database delete: with logins"),
		one("federation delete partner.org"),
		one("idp delete ci"), one("idp delete sso"), one("kube delete edge"), one("kube delete main"),
	), sequence{
		row{name: "server run: a start", call: restartMember},
		row{name: "server run: a second member joins", call: addMember},
		one("cluster transfer-leader ca-2"), one("cluster transfer-leader ca-1"), one("cluster remove ca-2"),
	}, sequence{
		all("apply -f nothing.json --allow-empty --accept guard-removed" + prune).as("apply: prune everything"),
	})
}
