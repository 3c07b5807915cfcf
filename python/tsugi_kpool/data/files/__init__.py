"""Read and write the rows of files, folders and Hub data sets."""
