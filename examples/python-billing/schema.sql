-- The tables of billing_postgres.py.

CREATE TABLE invoices (
  date date,
  customer text,
  amount integer NOT NULL,
  PRIMARY KEY (date, customer)
);

CREATE TABLE accounts (
  customer text PRIMARY KEY,
  balance integer NOT NULL
);
