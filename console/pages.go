package console

// otherPages lists the pages behind the first screen and the search. These link to identity?id=, agent?id=,
// entry?id=, secrets?path=, services?name= and audit?outcome=.
func otherPages() []page {
	return nil
}
