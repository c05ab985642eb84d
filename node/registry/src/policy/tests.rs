mod documents;
mod fixtures;
mod hostile;
mod oracle;
mod table;
